"""The compressed downlink with strategies that send more than the latest model."""

from collections.abc import Callable, Iterable

import numpy as np
import pytest
from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Strategy

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.downlink_runs import broadcast_in
from tests.support.small_runs import NUM_NODES, app_of, record_of, train

#: The clients' optimum; large enough for the downlink to be compressed.
TARGET = np.random.default_rng(5).normal(size=(64, 80)).astype(np.float32)
Choose = Callable[[int, ArrayRecord, int], ArrayRecord]


def initial() -> ArrayRecord:
    start = np.random.default_rng(6).normal(size=TARGET.shape).astype(np.float32)
    return record_of(w=start, v=start[:9] + 1.0)


def step_to_target(
    arrays: dict[str, np.ndarray], partition: int
) -> dict[str, np.ndarray]:
    return {n: x + (TARGET[: len(x)] - x) / 4 for n, x in arrays.items()}


class CustomModels(FedAvg):
    """A strategy that sends each client the model that ``choose`` returns."""

    def __init__(self, choose: Choose) -> None:
        super().__init__(fraction_evaluate=0.0)
        self.choose = choose

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        messages = super().configure_train(server_round, arrays, config, grid)
        for index, message in enumerate(messages):
            chosen = self.choose(server_round, arrays, index)
            content = dict(message.content.items()) | {"arrays": chosen}
            message.content = RecordDict(content)
        return messages


def run(
    strategy: Callable[[Strategy], Strategy], choose: Choose, num_rounds: int = 10
) -> tuple[ArrayRecord, list[str]]:
    """Train, and return the model and how each message's model was encoded."""
    grid, kinds = LoopbackGrid(app_of(step_to_target), NUM_NODES), list[str]()

    def record_kind(message: Message) -> None:
        if message.content.array_records:
            sent = broadcast_in(message)
            kinds.append(
                "plain" if sent is None else "whole"[: 5 * sent.is_uncompressed]
            )

    grid.on_request = record_kind
    arrays = train(
        strategy(CustomModels(choose)),
        grid=grid,
        arrays=initial(),
        num_rounds=num_rounds,
    ).arrays
    return arrays, kinds


def with_downlink(inner: Strategy) -> Strategy:
    return Compressed(inner, "identity()", downlink=True, seed=0)


def without_downlink(inner: Strategy) -> Strategy:
    return Compressed(inner, "identity()", seed=0)


def repeat_old_model() -> Choose:
    """Send the model of round 3 once more in round 6."""
    models = dict[int, ArrayRecord]()

    def choose(number: int, arrays: ArrayRecord, index: int) -> ArrayRecord:
        models[number] = arrays
        return models[3] if number == 6 else arrays

    return choose


def per_client_models(number: int, arrays: ArrayRecord, index: int) -> ArrayRecord:
    return ArrayRecord({n: Array(a.numpy() + index % 2) for n, a in arrays.items()})


def one_client_differs(number: int, arrays: ArrayRecord, index: int) -> ArrayRecord:
    return per_client_models(number, arrays, index) if index == 1 else arrays


def error_of(arrays: ArrayRecord, plain: ArrayRecord) -> float:
    """Return the distance to the baseline, relative to how far the baseline moved."""
    ours, theirs, first = (x["w"].numpy() for x in (arrays, plain, initial()))
    return float(np.linalg.norm(ours - theirs) / np.linalg.norm(first - theirs))


@pytest.mark.parametrize(
    "choose",
    [repeat_old_model, lambda: per_client_models, lambda: one_client_differs],
    ids=["a stored one", "models of their own", "one client differs"],
)
def test_any_model_is_sent_as_a_delta(choose: Callable[[], Choose]) -> None:
    plain, _ = run(without_downlink, choose())
    arrays, kinds = run(with_downlink, choose())
    assert kinds == [""] * 10 * NUM_NODES
    assert error_of(arrays, plain) < 0.05


def test_alternating_models_stay_precise() -> None:
    """The delta between them never shrinks, so its compression error would not."""
    given: list[np.ndarray] = []
    models = [initial(), record_of(w=TARGET, v=TARGET[:9])]

    def in_turn(number: int, arrays: ArrayRecord, index: int) -> ArrayRecord:
        return models[number % 2]

    def record_model(
        arrays: dict[str, np.ndarray], partition: int
    ) -> dict[str, np.ndarray]:
        given.append(arrays["w"])
        return arrays

    strategy = with_downlink(CustomModels(in_turn))
    train(strategy, app_of(record_model), arrays=initial(), num_rounds=10)
    for number, model in enumerate(given[::NUM_NODES][2:], 3):
        right = models[number % 2]["w"].numpy()
        assert np.linalg.norm(model - right) < 0.05 * np.linalg.norm(right)
    rows = [row for row in strategy.ledger.arrays() if row["direction"] == "down"]
    assert rows[0]["array"] == "w"
    assert rows[0]["bytes"] < rows[0]["bytes_dense"] / 4


class PowerOfChoice(FedAvg):
    """Asks all clients for their loss, and lets the two with the highest train."""

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        content = RecordDict({"arrays": arrays, "config": config})
        nodes = list(grid.get_node_ids())
        replies = grid.send_and_receive(
            [Message(content, node, "evaluate") for node in nodes]
        )
        losses = {
            m.metadata.src_node_id: float(m.content["arrays"]["loss"].numpy())
            for m in replies
        }
        assert len(losses) == len(nodes)
        chosen = sorted(nodes, key=losses.__getitem__)[-2:]
        return [Message(content, node, "train") for node in chosen]


def test_models_sent_directly_through_the_grid_are_compressed() -> None:
    def answer(arrays: dict[str, np.ndarray], partition: int) -> dict[str, np.ndarray]:
        loss = np.sum((arrays["w"] - TARGET) ** 2) * (1 + partition)
        return step_to_target({"w": arrays["w"]}, partition) | {"loss": loss}

    arrays = ArrayRecord({"w": initial()["w"]})
    plain, found = (
        wrap(PowerOfChoice(fraction_evaluate=0.0))
        for wrap in (without_downlink, with_downlink)
    )
    models = [train(s, app_of(answer), arrays=arrays).arrays for s in (plain, found)]
    assert error_of(models[1], models[0]) < 0.05
    down = found.ledger.bytes_of(direction="down")
    assert down < 0.5 * 3 * 6 * 4 * TARGET.size


class WithControl(FedAvg):
    """Sends control variates, derived from the model, in a second record."""

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        moved = arrays["w"].numpy() - initial()["w"].numpy()
        for message in super().configure_train(server_round, arrays, config, grid):
            content = dict(message.content.items())
            content["control"] = record_of(w=moved * 1e-3, steps=server_round)
            message.content = RecordDict(content)
            yield message


def test_several_array_records_are_compressed_as_one_model() -> None:
    seen = []
    app = ClientApp(mods=[CompressionMod()])

    @app.train()
    def train_on(message: Message, context: Context) -> Message:
        records = message.content.array_records
        arrays, control = records["arrays"]["w"].numpy(), records["control"]
        moved = control["w"].numpy() * 1e3
        error = np.linalg.norm(moved - (arrays - initial()["w"].numpy()))
        steps = control["steps"].numpy().item()
        seen.append((list(records), steps, error < 0.3 * np.linalg.norm(moved) + 2))
        new = record_of(**step_to_target({"w": arrays}, 0))
        content = {"arrays": new, "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    strategy = with_downlink(WithControl(fraction_evaluate=0.0))
    arrays = ArrayRecord({"w": initial()["w"]})
    train(strategy, app, arrays=arrays, num_rounds=5)
    both = ["arrays", "control"]
    assert seen == [(both, r, True) for r in range(1, 6) for _ in range(NUM_NODES)]
    down = strategy.ledger.bytes_of(direction="down")
    assert down < 0.5 * 2 * 5 * NUM_NODES * 4 * TARGET.size
