"""FedBuff: asynchronous training from buffered updates, plain and compressed."""

import random
from pathlib import Path

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from fl_lowrank.clients import CompressionMod
from fl_lowrank.errors import ProtocolError, SettingError
from fl_lowrank.flower.internals import ClientAppCallable
from fl_lowrank.strategies import Compressed, FedBuff, Moments
from fl_lowrank.tools.testing import (
    LOST,
    Fault,
    LoopbackGrid,
    ScriptedFaults,
    TimedGrid,
)
from tests.support.moments_runs import EXACT, loss_of, run
from tests.support.small_runs import (
    DIM,
    LR,
    NUM_NODES,
    Killed,
    app_of,
    changing,
    distance,
    fedavg_by_hand,
    initial_arrays,
    local_steps,
    logged,
    quadratic_app,
    record_of,
    train,
)


def make_strategies(*args: object, **options: object) -> list[Strategy]:
    """Return a plain FedBuff and one with a lossless uplink."""
    return [
        FedBuff(*args, **options),
        Compressed(FedBuff(*args, **options), "identity()", seed=0),
    ]


@pytest.mark.parametrize("variant", [0, 1])
def test_without_staleness_fedbuff_equals_fedavg(variant: int) -> None:
    strategy = make_strategies(NUM_NODES, NUM_NODES)[variant]
    result = train(strategy, num_rounds=5)
    expected = fedavg_by_hand(5, range(NUM_NODES))
    np.testing.assert_allclose(
        result.arrays["w"].numpy(), expected, rtol=1e-4, atol=1e-6
    )
    assert list(result.train_metrics_clientapp) == [1, 2, 3, 4, 5]
    assert result.train_metrics_clientapp[5]["staleness"] == 0.0
    assert list(result.evaluate_metrics_clientapp) == [1, 2, 3, 4, 5]


def train_clients(
    strategy: FedBuff, grid: Grid, number: int, arrays: ArrayRecord
) -> list[Message]:
    """Send the strategy's training messages, and return the replies."""
    config = ConfigRecord({"lr": LR})
    messages = strategy.configure_train(number, arrays, config, grid)
    return list(grid.pull_messages(list(grid.push_messages(messages))))


def test_stale_updates_get_less_weight() -> None:
    """Two clients start from the initial model; one replies a version later."""
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    strategy, first = FedBuff(2, 1, server_learning_rate=0.5), initial_arrays()
    early, late = train_clients(strategy, grid, 1, first)
    clients = [grid.node_ids.index(r.metadata.src_node_id) for r in (early, late)]
    updates = [local_steps(np.zeros(30), i) for i in clients]
    second, _ = strategy.aggregate_train(1, [early])
    third, metrics = strategy.aggregate_train(2, [late])
    np.testing.assert_allclose(second["w"].numpy(), 0.5 * updates[0], rtol=1e-5)
    expected = 0.5 * (updates[0] + 2**-0.5 * updates[1])
    np.testing.assert_allclose(third["w"].numpy(), expected, rtol=1e-5)
    assert metrics["staleness"] == 1.0
    assert strategy.aggregate_train(3, [late]) == (None, None)  # repeated


def test_only_idle_clients_are_sampled() -> None:
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    strategy, arrays = FedBuff(3, 2), initial_arrays()
    replies = train_clients(strategy, grid, 1, arrays)
    assert len(replies) == 3
    assert not strategy.configure_train(1, arrays, ConfigRecord(), grid)
    strategy.aggregate_train(1, replies[:1])
    (message,) = strategy.configure_train(1, arrays, ConfigRecord(), grid)
    busy = {reply.metadata.src_node_id for reply in replies[1:]}
    assert message.metadata.dst_node_id not in busy


def test_statistics_are_averaged_and_stay_positive() -> None:
    """Adding two deltas that start from the same variance would make it negative."""

    def step(arrays: dict[str, np.ndarray], partition: int) -> dict[str, np.ndarray]:
        return {
            "running_var": 0.1 * arrays["running_var"],
            "count": arrays["count"] + 3,
        }

    grid = LoopbackGrid(app_of(step, []), NUM_NODES)
    arrays = record_of(running_var=np.ones(2, np.float32), count=np.array(4))
    strategy = FedBuff(4, 1)
    for number, reply in enumerate(train_clients(strategy, grid, 1, arrays), 1):
        arrays, _ = strategy.aggregate_train(number, [reply])
        assert np.all(arrays["running_var"].numpy() >= 0.1)
        assert arrays["count"].numpy() == 7
        assert arrays["count"].numpy().dtype == np.int64
    assert arrays["running_var"].numpy().dtype == np.float32


@pytest.mark.parametrize("variant", [0, 1])
def test_a_failing_client_does_not_affect_the_others(variant: int) -> None:
    def fail(reply: Message) -> None:
        raise RuntimeError("out of memory")

    app = quadratic_app([CompressionMod(), changing(fail, 1)])
    with logged() as lines:
        result = train(
            make_strategies(4, 3, fraction_evaluate=0.0)[variant], app, num_rounds=4
        )
    expected = fedavg_by_hand(4, [0, 2, 3])
    np.testing.assert_allclose(
        result.arrays["w"].numpy(), expected, rtol=1e-4, atol=1e-6
    )
    assert sum("out of memory" in line for line in lines) >= 4
    app = quadratic_app([CompressionMod(), changing(fail, 0, 1, 2, 3)])
    with pytest.raises(
        ProtocolError, match=r"12 training jobs in a row.*out of memory"
    ):
        train(make_strategies(4, 3)[variant], app)


def test_a_reply_with_the_wrong_shape_is_rejected() -> None:
    def reshape(reply: Message) -> None:
        reply.content["arrays"] = ArrayRecord({"w": Array(np.zeros(7, np.float32))})

    app = quadratic_app([changing(reshape, 2)])
    result = train(FedBuff(4, 3, fraction_evaluate=0.0), app, num_rounds=2)
    expected = fedavg_by_hand(2, [0, 1, 3])
    np.testing.assert_allclose(
        result.arrays["w"].numpy(), expected, rtol=1e-4, atol=1e-6
    )


def test_invalid_settings_are_rejected() -> None:
    with pytest.raises(SettingError, match=r"concurrency sets.*remove fraction_t"):
        FedBuff(fraction_train=0.5)
    with pytest.raises(SettingError, match="buffer_size"):
        FedBuff(buffer_size=0)


#: All clients share this optimum, so that any error comes from compression.
TARGET = np.random.default_rng(5).normal(size=DIM).astype(np.float32)


def slow_and_fast(**options: object) -> TimedGrid:
    """Return a grid in which every fourth client is a straggler, ten times slower."""
    app = app_of(lambda arrays, partition: {"w": 0.5 * (arrays["w"] + TARGET)})
    seconds = [100.0 if i % 4 == 0 else 10.0 + i for i in range(8)]
    return TimedGrid(app, 8, seconds=seconds, **options)


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"downlink": True},
        {"feedback": "ef21"},
        {"uplink": "*: topk(fraction=cosine(0.8, 0.3, rounds=20))"},
    ],
    ids=["default", "both ways", "sum of memories", "schedule"],
)
def test_compressed_fedbuff_reaches_the_optimum(settings: dict[str, object]) -> None:
    inner = FedBuff(6, 3, fraction_evaluate=0.0)
    strategy = Compressed(
        inner, seed=0, **{"uplink": "*: topk(fraction=0.5)", **settings}
    )
    found = train(strategy, grid=slow_and_fast(), num_rounds=25)
    assert distance(record_of(w=TARGET), found.arrays) < 0.02
    rows = strategy.ledger.rounds()
    assert [row["round"] for row in rows] == list(range(1, 26))
    assert sum(row["num_replies"] for row in rows) >= 75
    assert sum(row["dropped"] for row in rows) == 0


def test_moments_are_averaged_over_the_clients_of_a_version() -> None:
    def loss(inner: Strategy) -> float:
        return loss_of(
            run(Compressed(inner, EXACT, moments=Moments(*[EXACT] * 4), seed=0))
        )

    synchronous = loss(FedAvg(fraction_evaluate=0.0))
    assert loss(FedBuff(4, 4, fraction_evaluate=0.0)) == pytest.approx(
        synchronous, 1e-4
    )


def test_the_seed_alone_determines_client_sampling() -> None:
    """Neither node IDs, which change in each run, nor the global ``random`` matter."""

    def clients(seed: int) -> list[int]:
        grid = slow_and_fast(node_ids=random.sample(range(1, 1000), 8))
        strategy = Compressed(FedBuff(3, 2, fraction_evaluate=0.5), "f16()", seed=seed)
        train(strategy, grid=grid, num_rounds=4)
        messages = [m for m in grid.messages if m.direction == "down" and m.array_bytes]
        return [grid.node_ids.index(message.node_id) for message in messages]

    first = clients(1)
    assert len(set(first)) > 3
    assert clients(1) == first
    assert clients(2) != first


@pytest.mark.parametrize("at", [5, 6, 7])  # in the second version, or before the third
def test_a_restart_keeps_the_buffered_updates(at: int, tmp_path: Path) -> None:
    """The server dies while a client trains; only that training job is lost."""
    num_trained = 0

    def counted(
        message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        nonlocal num_trained
        if message.content.array_records and message.metadata.message_type == "train":
            num_trained += 1
            if num_trained == at:
                raise Killed
        return call_next(message, context)

    def start(**options: object) -> Result:
        inner = FedBuff(1, 3, min_available_nodes=1, fraction_evaluate=0.0)
        strategy = Compressed(inner, "*: topk(fraction=0.2)", checkpoint=path, seed=0)
        return train(strategy, grid=grid, num_rounds=4, **options)

    path, uninterrupted = tmp_path / "whole", quadratic_app()
    grid = LoopbackGrid(uninterrupted, 1)
    expected = start()
    path, app = tmp_path / "killed", quadratic_app([CompressionMod(), counted])
    grid = LoopbackGrid(app, 1, raise_errors=True)
    with pytest.raises(Killed):
        start()
    found = start(resume=path)
    assert num_trained == 13
    assert distance(found.arrays, expected.arrays) < 1e-6
    assert list(found.train_metrics_clientapp) == [1, 2, 3, 4]


@pytest.mark.parametrize("variant", [0, 1])
def test_a_slow_link_does_not_delay_new_versions(variant: int) -> None:
    """One of four clients needs 80 s to send its update, the others 1 s."""
    up = [0.05, 4.0, 4.0, 4.0]
    app = app_of(lambda arrays, partition: {"w": 0.5 * arrays["w"]})
    grid, times = TimedGrid(app, 4, seconds=10.0, up=up), list[float]()
    strategy = make_strategies(4, 2, fraction_evaluate=0.0)[variant]
    arrays = record_of(w=np.ones(125_000, np.float32))
    train(
        strategy,
        grid=grid,
        arrays=arrays,
        num_rounds=20,
        evaluate_fn=lambda number, arrays: times.append(grid.now),
    )
    assert max(np.diff(times)) < 25.0
    assert grid.now > 90.0


def test_a_lost_reply_does_not_block_training() -> None:
    """The client is sampled again after the timeout."""
    script = {(1, i): Fault(reply=LOST) for i in range(8) if i % 2}
    grid = slow_and_fast(faults=ScriptedFaults(script))
    strategy = FedBuff(8, 2, fraction_evaluate=0.0)
    train(strategy, grid=grid, num_rounds=30, timeout=300.0)
    assert grid.now < 1000.0
    late = [m.node_id for m in grid.messages if m.direction == "up"]
    assert set(late) == set(grid.node_ids)


def test_waiting_for_nodes_is_logged_once_per_node_count(caplog) -> None:
    strategy, arrays = FedBuff(min_available_nodes=3), initial_arrays()
    for number in (1, 1, 1, 2, 2):
        grid = LoopbackGrid(quadratic_app(), number)
        assert strategy.configure_train(1, arrays, ConfigRecord(), grid) == []
    assert [text for text in caplog.messages if "Waiting" in text] == [
        f"Waiting for nodes to connect: {number} connected (minimum required: 3)."
        for number in (1, 2)
    ]
