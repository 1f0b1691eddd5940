"""The ledger's byte counts match the arrays in the serialized messages."""

import random
from collections import Counter
from collections.abc import Iterable

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp.strategy import FedAvg, FedMedian

from fl_lowrank.clients import CompressionMod
from fl_lowrank.flower.internals import (
    ProtoMessage,
    message_from_proto,
    message_to_proto,
)
from fl_lowrank.flower.serialization import pack, unpack
from fl_lowrank.plan.rules import Reason
from fl_lowrank.strategies import Compressed, Ledger
from fl_lowrank.strategies.ledger import Entry, MessageContext
from fl_lowrank.strategies.ledger.envelopes import REGISTRATION
from fl_lowrank.strategies.reporting.round_metrics import select_logged_metrics
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import (
    DIM,
    NUM_NODES,
    changing,
    initial_arrays,
    quadratic_app,
    train,
)
from tests.support.work import TracedStr, count_lines

NUM_ROUNDS = 3


def count_array_bytes(message: Message) -> int:
    """Return the bytes of a message's arrays after a protobuf round trip."""
    parsed = ProtoMessage.FromString(message_to_proto(message).SerializeToString())
    content = message_from_proto(parsed).content
    return sum(
        len(array.data)
        for record in content.array_records.values()
        for array in record.values()
    )


class CountingGrid(LoopbackGrid):
    """Counts array bytes by direction, type and round, independently of the ledger."""

    def __init__(self, *args: object, **options: object) -> None:
        super().__init__(*args, **options)
        self.counted: Counter[tuple[str, str, int]] = Counter()
        self.rounds: dict[str, tuple[int, str]] = {}

    def send_and_receive(self, messages: object, **options: object) -> list[Message]:
        messages = list(messages)
        for message in messages:
            config = message.content.get("config", ConfigRecord())
            round_ = int(config.get("server-round", 0))
            kind = message.metadata.message_type
            self.counted["down", kind, round_] += count_array_bytes(message)
        replies = super().send_and_receive(messages, **options)
        requests = {m.metadata.message_id: m for m in messages}
        for reply in replies:
            request = requests.get(reply.metadata.reply_to_message_id)
            if request is None or reply.has_error():
                continue
            round_ = int(request.content.get("config", {}).get("server-round", 0))
            kind = request.metadata.message_type
            self.counted["up", kind, round_] += count_array_bytes(reply)
        return replies


@pytest.mark.parametrize(
    ("uplink", "inner", "fraction"),
    [(None, FedAvg, 1.0), (None, FedMedian, 0.5), ("topk(fraction=0.1)", FedAvg, 0.5)],
)
def test_ledger_equals_the_bytes_in_the_messages(
    uplink: str | None, inner: type[FedAvg], fraction: float
) -> None:
    grid = CountingGrid(quadratic_app(), NUM_NODES)
    strategy = Compressed(inner(fraction_train=fraction), uplink, "plain", seed=0)
    arrays = initial_arrays(buffers=True)
    train(strategy, grid=grid, arrays=arrays, num_rounds=NUM_ROUNDS)

    rounds = strategy.ledger.rounds()
    assert [r["round"] for r in rounds] == [1, 2, 3]
    for row in rounds:
        number = int(row["round"])
        assert row["bytes_up"] == grid.counted["up", "train", number] > 0
        assert row["bytes_down"] == grid.counted["down", "train", number] > 0
        evaluated = grid.counted["down", "evaluate", number]
        assert row["bytes_down_evaluate"] == evaluated > 0
        assert row["bytes_up_evaluate"] == grid.counted["up", "evaluate", number] == 0
        assert row["num_replies"] == NUM_NODES * fraction
        assert row["bytes_up_dense"] == NUM_NODES * fraction * (4 * (DIM + 3) + 8)
    assert strategy.ledger.bytes_of(direction="up") == grid.array_bytes_up
    assert strategy.ledger.bytes_of(direction="down") == grid.array_bytes_down


def test_bytes_are_counted_by_reason_as_in_release_0_7() -> None:
    grid, strategy = (
        LoopbackGrid(quadratic_app(), NUM_NODES),
        Compressed(FedAvg(), seed=0),
    )
    train(strategy, grid=grid, num_rounds=NUM_ROUNDS)
    ledger = strategy.ledger
    assert ledger.count_bytes() == grid.array_bytes_up + grid.array_bytes_down
    rows = [row for row in ledger.arrays() if row["reason"] == "small-model"]
    assert ledger.count_bytes(Reason.SMALL_MODEL) == sum(r["bytes"] for r in rows) > 0


def test_rejected_replies_are_counted() -> None:
    def corrupt(reply: Message) -> None:
        reply.content["metrics"]["num-examples"] = -1

    app = quadratic_app([changing(corrupt, 1), CompressionMod()])
    grid = LoopbackGrid(app, NUM_NODES)
    strategy = Compressed(FedAvg(), "identity()", seed=0)
    train(strategy, grid=grid, num_rounds=NUM_ROUNDS)
    assert strategy.ledger.bytes_of(direction="up") == grid.array_bytes_up
    assert [r["dropped"] for r in strategy.ledger.rounds()] == [1] * NUM_ROUNDS


def test_the_registration_of_each_node_is_counted_once() -> None:
    def count_overhead(num_rounds: int) -> int:
        strategy = Compressed(FedAvg(fraction_evaluate=0.0), "identity()", seed=0)
        train(strategy, num_rounds=num_rounds)
        ledger = strategy.ledger
        return ledger.count_message_bytes("up")[0] - ledger.count_traffic("up")[0]

    one_round, two_rounds = count_overhead(1), count_overhead(2)
    per_round = two_rounds - one_round
    assert one_round - per_round == NUM_NODES * REGISTRATION["up"]


def test_the_result_holds_the_bytes_of_each_round() -> None:
    strategy = Compressed(FedAvg(), "topk(fraction=0.1)", seed=0)
    result = train(strategy, num_rounds=NUM_ROUNDS)
    for row in strategy.ledger.rounds():
        metrics = result.train_metrics_clientapp[int(row["round"])]
        for name in ("bytes_up", "bytes_down", "bytes_up_dense", "num_replies"):
            assert metrics[name] == row[name] > 0
        assert metrics["encode_seconds"] == row["encode_seconds"] > 0.0
        assert metrics["decode_seconds"] == row["decode_seconds"] > 0.0


def test_every_run_has_a_separate_ledger() -> None:
    strategy = Compressed(FedAvg(), "identity()", seed=0)
    assert strategy.ledger.entries == []
    train(strategy, num_rounds=3)
    first = strategy.ledger
    train(strategy, num_rounds=1)
    assert [r["round"] for r in first.rounds()] == [1, 2, 3]
    assert [r["round"] for r in strategy.ledger.rounds()] == [1]


def test_sums_by_round_direction_and_purpose() -> None:
    rng = random.Random(0)
    ledger = Ledger()
    for round_ in (1, 2):
        for client in ("a", "b"):
            for direction in ("up", "down"):
                for purpose in ("train", "evaluate"):
                    size = rng.randrange(1000)
                    ledger.add(Entry(round_, client, direction, purpose, size, 4000))
    sizes = [e.size_bytes for e in ledger.entries]
    assert ledger.bytes_of() == sum(sizes)
    assert ledger.bytes_of(2) == sum(sizes[8:])
    assert ledger.bytes_of(1, "up", "train") == sizes[0] + sizes[4]
    assert ledger.round(1)["bytes_down_evaluate"] == sizes[3] + sizes[7]
    assert ledger.round(3)["bytes_up"] == 0


def test_each_byte_metric_sums_its_own_messages() -> None:
    ledger = Ledger(
        [
            Entry(1, "a", "down", "train", 1, 100, socket_up=10, socket_down=1000),
            Entry(1, "a", "up", "train", 2, 200, socket_up=20, socket_down=2000),
            Entry(1, "a", "down", "evaluate", 4, 400, socket_up=40, socket_down=4000),
            Entry(1, "a", "up", "evaluate", 8, 800, socket_up=80, socket_down=8000),
        ]
    )
    assert {k: v for k, v in ledger.round(1).items() if k.startswith("bytes")} == {
        "bytes_down": 1,
        "bytes_up": 2,
        "bytes_down_evaluate": 4,
        "bytes_up_evaluate": 8,
        "bytes_down_dense": 100 + 400,
        "bytes_up_dense": 200,
        "bytes_up_socket": 150,
        "bytes_down_socket": 15_000,
    }


def test_the_round_log_shows_only_the_main_metrics() -> None:
    ledger = Ledger(moments={1: {"up": 1, "up_dense": 2, "down": 3, "down_dense": 4}})
    metrics = MetricRecord({"loss": 0.5} | ledger.round(1))
    assert set(select_logged_metrics(metrics)) == {"loss", "bytes_up", "bytes_up_dense"}


def test_arrays_that_a_client_adds_count_towards_the_uncompressed_size() -> None:
    class Custom(FedAvg):
        def aggregate_train(
            self, server_round: int, replies: Iterable[Message]
        ) -> tuple[ArrayRecord | None, MetricRecord | None]:
            replies = list(replies)
            for reply in replies:
                del reply.content["gradients"]
            return super().aggregate_train(server_round, replies)

    def add(reply: Message) -> None:
        gradients = {"g": Array(np.ones(100, np.float32))}
        reply.content["gradients"] = ArrayRecord(gradients)

    strategy = Compressed(Custom(), seed=0)
    train(
        strategy,
        quadratic_app([CompressionMod(), changing(add, *range(NUM_NODES))]),
        num_rounds=1,
    )
    assert strategy.ledger.round(1)["bytes_up_dense"] == NUM_NODES * 4 * (DIM + 100)


def make_ledger(num_rounds: int, num_clients: int) -> Ledger:
    directions, purposes = ("down", "up"), ("train", "evaluate")
    return Ledger(
        [
            Entry(
                round_,
                f"partition-{client}",
                direction,
                purpose,
                1000,
                100_000,
                2000,
                30,
            )
            for round_ in range(1, num_rounds + 1)
            for purpose in purposes
            for client in range(num_clients)
            for direction in directions
        ]
    )


def test_checkpoints_keep_the_totals_of_rounds_and_not_every_message() -> None:
    def measure_clients(num_rounds):
        ledgers = (make_ledger(num_rounds, n) for n in (1, 50))
        few, many = (sum(map(len, pack(ledger.plain()))) for ledger in ledgers)
        return many - few

    # Each client has its name and its usage, whose numbers gain a digit.
    assert measure_clients(100) - measure_clients(10) < 50 * 20
    ledger = make_ledger(100, 50)
    restored = Ledger.resumed(unpack(b"".join(pack(ledger.plain()))))
    assert restored.rounds() == ledger.rounds()
    assert restored.summary() == ledger.summary()
    assert restored.clients == ledger.clients
    assert restored.bytes_of(7, "up") == 100_000


def test_the_entries_of_an_earlier_releases_checkpoint_are_read() -> None:
    plain = {
        "clients": ["a", "b"],
        "entries": np.array([[1, 0, 0, 0, 10, 400], [1, 1, 1, 1, 20, 400]]),
        "seconds": [[1, {"encode": 0.5}]],
        "dropped": [[1, 2]],
        "gradients": [],
    }
    ledger = Ledger.resumed(plain)
    assert ledger.entries == [
        Entry(1, "a", "up", "train", 10, 400),
        Entry(1, "b", "down", "evaluate", 20, 400),
    ]
    restored = Ledger.resumed(unpack(b"".join(pack(ledger.plain()))))
    assert restored.rounds() == ledger.rounds()
    assert restored.round(1)["bytes_up"] == 10
    assert restored.round(1)["dropped"] == 2


def test_a_correction_changes_every_total_alike() -> None:
    ledger = Ledger([Entry(1, client, "up", "train", 40, 4000) for client in "ab"])
    for size in 9000, 2000:
        ledger.correct(MessageContext("a", 1, "train"), size)
        assert [entry.dense_bytes for entry in ledger.entries] == [size, 4000]
        assert ledger.round(1)["bytes_up_dense"] == size + 4000
        assert ledger.count_traffic("up") == (80, size + 4000)


def test_correcting_many_entries_takes_linear_work() -> None:
    clients = [TracedStr(f"partition-{i}") for i in range(2000)]
    ledger = Ledger([Entry(1, client, "up", "train", 40, 4000) for client in clients])
    with count_lines() as work:
        for client in clients:
            ledger.correct(MessageContext(client, 1, "train"), 5000)
    assert work.lines < 200 * len(clients)  # a scan takes 1000 on average
    assert ledger.round(1)["bytes_up_dense"] == 5000 * len(clients)


def test_a_run_without_a_usable_reply_has_no_ratio() -> None:
    ledger = Ledger([Entry(1, "partition-0", "down", "train", 51, 400_000)])
    assert ledger.summary().endswith("so the run has no compression ratio")
    ledger.add(Entry(1, "partition-0", "up", "train", 100, 400_000))
    assert "overall compression ratio" in ledger.summary()
    ledger.add_dropped(1)
    assert "x" not in ledger.summary()
