"""What Flower, the user's code and the inner strategy see of the messages."""

from itertools import batched, pairwise

import pytest
from flwr.app import (
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.flower.internals import ClientAppCallable
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import Fault, LoopbackGrid, ScriptedFaults
from fl_lowrank.wire.requests import EVALUATE, TRAIN
from tests.support.small_runs import (
    LR,
    NUM_NODES,
    changing,
    initial_arrays,
    quadratic_app,
    record_requests,
    train,
)

NUM_ROUNDS = 2


def recorded(**options: object) -> tuple[list[Message], Compressed, ConfigRecord]:
    """Run, and return the messages that reach the clients, except registrations."""
    requests: list[Message] = []
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    grid.on_request = requests.append
    strategy = Compressed(FedAvg(), "topk(fraction=0.5)", seed=3)
    config = ConfigRecord({"lr": LR, "batch": 8})
    train(strategy, grid=grid, config=config, num_rounds=NUM_ROUNDS, **options)
    return requests[NUM_NODES:], strategy, config


def test_every_message_has_a_separate_request() -> None:
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    seen = record_requests(grid)
    train(
        Compressed(FedAvg(), "topk(fraction=0.5)", seed=0),
        grid=grid,
        num_rounds=NUM_ROUNDS,
    )

    assert len(seen) == 2 * NUM_ROUNDS * NUM_NODES
    assert len({r.request_id for r in seen}) == len(seen)
    exchanges = [
        [r.request_id for r in x] for x in batched(seen, NUM_NODES, strict=True)
    ]
    assert all(max(earlier) < min(later) for earlier, later in pairwise(exchanges))
    assert len({r.seed for r in seen}) == len(seen)
    assert len({(r.run_id, r.generation) for r in seen}) == 1
    purposes = [TRAIN] * NUM_NODES + [EVALUATE] * NUM_NODES
    assert [r.purpose for r in seen] == purposes * NUM_ROUNDS
    assert {(r.codec, r.feedback) for r in seen} == {
        ("topk(fraction=0.5)", "ef(ahead=0.5)")
    }
    # No update is acknowledged in the first round, and one per client after it.
    first, second = seen[:NUM_NODES], seen[NUM_NODES : 2 * NUM_NODES]
    assert {r.applied for r in first} == {0}
    assert len({r.applied for r in second} - {0}) == NUM_NODES


def test_the_users_config_arrives_and_is_not_changed() -> None:
    messages, _, config = recorded()
    rounds = [m.content["config"]["server-round"] for m in messages]
    assert rounds == [1] * 8 + [2] * 8
    trained = [m for m in messages if m.metadata.message_type == "train"]
    assert {m.content["config"]["batch"] for m in trained} == {8}
    assert {m.content["config"]["lr"] for m in trained} == {LR}
    assert set(config) == {"lr", "batch", "server-round"}


def test_messages_expire_with_the_rounds_timeout() -> None:
    messages, _, _ = recorded(timeout=77.0)
    assert {77.0 <= m.metadata.ttl < 87.0 for m in messages} == {True}
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    seen: list[Message] = []
    grid.on_request = seen.append
    train(FedAvg(), grid=grid, timeout=77.0)
    assert 77.0 not in {m.metadata.ttl for m in seen}  # plain Flower keeps its default


def test_user_mods_see_no_request_and_keep_their_state() -> None:
    seen: list[set[str]] = []
    calls: list[int] = []

    def user_mod(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        seen.append({k for r in message.content.config_records.values() for k in r})
        state = context.state.setdefault("mine", MetricRecord({"calls": 0}))
        state["calls"] += 1
        calls.append(state["calls"])
        return call_next(message, context)

    app = quadratic_app([CompressionMod(), user_mod])
    grid = LoopbackGrid(app, NUM_NODES)
    train(
        Compressed(FedAvg(), "topk(fraction=0.1)", seed=0),
        grid=grid,
        num_rounds=NUM_ROUNDS,
    )
    assert seen == ([{"lr", "server-round"}] * 4 + [{"server-round"}] * 4) * NUM_ROUNDS
    # The user's mod is not called for registrations.
    assert calls == [n for n in range(1, 2 * NUM_ROUNDS + 1) for _ in range(NUM_NODES)]
    for context in grid.contexts.values():
        assert set(context.state) == {"mine", "fl-lowrank"}
        assert context.state["mine"]["calls"] == 2 * NUM_ROUNDS


def test_a_config_added_for_the_request_is_removed_again() -> None:
    class WithoutConfig(FedAvg):
        def configure_train(self, *args: object) -> list[Message]:
            messages = list(super().configure_train(*args))
            for message in messages:
                message.content.pop("config", None)
            return messages

    records: list[list[str]] = []
    app = ClientApp(mods=[CompressionMod()])

    @app.train()
    def train_(message: Message, context: Context) -> Message:
        del context
        records.append(list(message.content))
        content = {
            "arrays": message.content["arrays"],
            "metrics": MetricRecord({"num-examples": 1}),
        }
        return Message(RecordDict(content), reply_to=message)

    train(
        Compressed(WithoutConfig(fraction_evaluate=0.0), "identity()", seed=0),
        app,
        num_rounds=1,
    )
    assert records == [["arrays"]] * NUM_NODES


def test_the_inner_strategy_gets_the_error_replies() -> None:
    received: list[list[str | None]] = []

    class Recording(FedAvg):
        def aggregate_train(self, server_round: int, replies: object) -> object:
            replies = list(replies)
            received.append(
                [m.error.reason if m.has_error() else None for m in replies]
            )
            grid.offline.clear()
            return super().aggregate_train(server_round, replies)

    # Node 1 leaves in round 1 (exchange 2), and raises in round 2 (exchange 4).
    def fail(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        reply = call_next(message, context)
        if grid.exchange == 4 and context.node_config["partition-id"] == 1:
            raise RuntimeError("no memory left")
        return reply

    def leave(message: Message) -> None:
        grid.offline = {grid.node_ids[1]} if grid.exchange == 2 else set()

    faults = ScriptedFaults({(2, 1): Fault(offline=True)})
    app = quadratic_app([CompressionMod(), fail])
    grid = LoopbackGrid(app, NUM_NODES, faults=faults)
    grid.on_request = leave
    inner = Recording()
    strategy = Compressed(inner, "identity()", linear=True, seed=0)
    train(strategy, grid=grid, num_rounds=3)
    assert [len(g) for g in received] == [2, 2, 1]
    assert [g[0] for g in received] == [None] * 3  # the mean of the others
    assert "has disconnected" in received[0][1]
    assert "no memory left" in str(received[1][1])


def test_a_linear_strategy_gets_one_reply_with_all_examples() -> None:
    received: list[tuple[str, int, list[str]]] = []

    class Recording(FedAvg):
        def aggregate_train(self, server_round: int, replies: object) -> object:
            for reply in list(replies):
                content = reply.content
                weight = content["metrics"]["num-examples"]
                arrays: ArrayRecord = content["arrays"]
                received.append((type(weight).__name__, weight, list(arrays)))
            return super().aggregate_train(server_round, replies)

    initial = initial_arrays(buffers=True)
    train(
        Compressed(Recording(), "topk(fraction=0.1)", linear=True, seed=0),
        arrays=initial,
        num_rounds=1,
    )
    assert received == [("int", 10 + 20 + 30 + 40, list(initial))]


@pytest.mark.parametrize("key", ["samples", "num-examples"])
def test_a_custom_weighting_key_is_supported(key: str) -> None:
    def rename(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        reply = call_next(message, context)
        metrics = reply.content["metrics"]
        metrics[key] = metrics.pop("num-examples")
        return reply

    app = quadratic_app([CompressionMod(), rename])
    strategy = Compressed(FedAvg(weighted_by_key=key), "identity()", seed=0)
    result = train(strategy, app)
    assert [r["num_replies"] - r["dropped"] for r in strategy.ledger.rounds()] == [4, 4]
    assert result.train_metrics_clientapp[2]["loss"] == pytest.approx(3.0)


def test_a_custom_aggregation_receives_records_of_any_name() -> None:
    def rename(reply: Message) -> None:
        reply.content["head"] = reply.content.pop("arrays")

    def aggregate(server_round: int, replies: list[Message]) -> tuple[None, None]:
        keys.extend(key for reply in replies for key in reply.content.array_records)
        return None, None

    keys: list[str] = []
    inner = FedAvg(fraction_evaluate=0.0)
    inner.aggregate_train = aggregate
    app = quadratic_app([CompressionMod(), changing(rename, 0)])
    train(Compressed(inner, seed=0), app, num_rounds=1)
    assert keys == ["head", "arrays", "arrays", "arrays"]
