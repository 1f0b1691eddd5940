"""`Consensus` and `Gossip` on the loopback grid: equations, faults and restarts."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Message
from flwr.serverapp.strategy import Result

from fl_lowrank.clients import CompressionMod, ConsensusMod, FileHome
from fl_lowrank.errors import ProtocolError, SettingError
from fl_lowrank.research import topology
from fl_lowrank.research.mixing.weights import max_degree
from fl_lowrank.strategies import AsynchronousGossip, Consensus, Gossip
from fl_lowrank.strategies.decentralised import exchange as requests
from fl_lowrank.tools.testing import Fault, Faults, LoopbackGrid, RandomFaults
from tests.support.decentralised_runs import (
    COMPRESSED,
    CYCLE,
    DIM,
    MIXING,
    NUM_NODES,
    RATE,
    STRATEGIES,
    App,
    HookedConsensus,
    distance,
    initial,
    models,
    sum_of_models,
    target,
    train,
)
from tests.support.small_runs import logged

W = MIXING.matrix.numpy()


def expected_models(num_rounds: int, period: int = 1) -> np.ndarray:
    x = np.ones((NUM_NODES, DIM))
    targets = np.stack([target(i) for i in range(NUM_NODES)])
    for step in range(num_rounds):
        x = x - RATE * (x - targets)
        if step % period == 0:
            x = W @ x
    return x


@pytest.mark.parametrize("period", [1, 3])
def test_consensus_equals_local_steps_and_matrix_mixing(period: int) -> None:
    strategy, app = Consensus(MIXING, period), App()
    result, grid = train(strategy, app, 8)
    np.testing.assert_allclose(models(strategy), expected_models(8, period), rtol=1e-5)
    mean = models(strategy).mean(axis=0)
    np.testing.assert_allclose(result.arrays["w"].numpy(), mean, rtol=1e-6)
    # All steps ran in order, with one message for each mixing.
    for node in range(NUM_NODES):
        assert [k for i, k in app.taken if i == node] == list(range(8))
    trained = [m for m in grid.messages if m.message_type == "train"]
    mixings = len(range(0, 8, period)) + (period > 1)  # the last steps send nothing
    assert len(trained) == 2 * NUM_NODES * (mixings + 1)  # and the registration
    # Integer arrays are not mixed: the counter grows by one per call.
    assert int(result.arrays["count"].numpy()) == mixings


def test_metrics_cover_every_node_and_edge() -> None:
    strategy = Consensus(MIXING, evaluate_every=2)
    result, _ = train(strategy, App(), 5)
    assert list(result.evaluate_metrics_clientapp) == [2, 4, 5]
    last = result.evaluate_metrics_clientapp[5]
    found = models(strategy)
    errors = [float(np.linalg.norm(x - target(i))) for i, x in enumerate(found)]
    assert last["partition_agents"] == [0.0, 1.0, 2.0, 3.0]
    assert last["error_agents"] == pytest.approx(errors, rel=1e-5)
    assert last["error"] == pytest.approx(np.mean(errors), rel=1e-5)
    assert last["error_deviation"] == pytest.approx(np.std(errors), rel=1e-4)
    mean = found.mean(axis=0)
    spread = np.sqrt(((found - mean) ** 2).sum(axis=1).mean()) / np.linalg.norm(mean)
    assert last["consensus_distance"] == pytest.approx(spread, rel=1e-5)
    assert last["num_nodes"] == NUM_NODES
    # One message per edge and direction, slightly larger than the raw values.
    size = last["bytes"] / last["messages"]
    assert last["messages"] == 5 * 2 * len(CYCLE.edges)
    assert 4 * DIM < size < 4 * DIM + 30
    assert last["bytes_per_edge"] == last["bytes_per_edge_most"] == 10 * size
    assert result.train_metrics_clientapp[5]["loss"] == 2.5
    assert result.train_metrics_clientapp[5]["num_mixed"] == 4


def test_the_server_evaluates_the_mean_model() -> None:
    strategy, seen = Consensus(MIXING), {}

    def evaluate(number: int, arrays: Any) -> None:
        seen[number] = arrays["w"].numpy()

    strategy.start(
        LoopbackGrid(App().app, NUM_NODES),
        initial(),
        3,
        evaluate_fn=evaluate,
    )
    assert list(seen) == [0, 3]
    np.testing.assert_allclose(seen[3], models(strategy).mean(axis=0), rtol=1e-6)


@pytest.mark.parametrize("evaluate_every", [0, 3])
def test_run_that_stops_early_is_evaluated(evaluate_every: int) -> None:
    strategy = Consensus(MIXING, evaluate_every=evaluate_every)
    seen = []

    def should_stop(number: int, result: Result) -> bool:
        seen.append((number, list(result.evaluate_metrics_clientapp)))
        return number == 3

    grid = LoopbackGrid(App().app, NUM_NODES)
    result = strategy.start(grid, initial(), 8, should_stop=should_stop)
    assert seen == [(1, []), (2, []), (3, [3] if evaluate_every else [])]
    assert list(result.evaluate_metrics_clientapp) == [3]
    np.testing.assert_allclose(models(strategy), expected_models(3), rtol=1e-5)
    mean = expected_models(3).mean(axis=0)
    np.testing.assert_allclose(result.arrays["w"].numpy(), mean, rtol=1e-5)


def test_nodes_with_different_periods_mix_when_both_are_due() -> None:
    periods = (1, 1, 2, 2)
    strategy = Consensus(MIXING, periods, train_periods=periods)
    app = App()
    _, grid = train(strategy, app, 9)
    x, targets = np.ones((NUM_NODES, DIM)), [target(i) for i in range(NUM_NODES)]
    for step in range(9):
        due = [step % period == 0 for period in periods]
        for i in range(NUM_NODES):
            if due[i]:
                x[i] -= RATE * (x[i] - targets[i])
        w = np.eye(NUM_NODES)
        for (i, j), weight in zip(CYCLE.edges, MIXING.weights.tolist(), strict=True):
            if due[i] and due[j]:
                w[[i, j], [i, j]] -= weight
                w[[i, j], [j, i]] += weight
        x = w @ x
    np.testing.assert_allclose(models(strategy), x, rtol=1e-5)
    counts = [sum(i == node for i, _ in app.taken) for node in range(NUM_NODES)]
    assert counts == [9, 9, 5, 5]
    total = sum_of_models(strategy, grid) - app.moved
    np.testing.assert_allclose(total, NUM_NODES * np.ones(DIM), rtol=1e-7)


def test_a_node_that_only_mixes_is_not_asked_to_train() -> None:
    strategy, app = Consensus(MIXING, train_periods=(1, 1, 1, 3)), App()
    result, _ = train(strategy, app, 6)
    assert [k for i, k in app.taken if i == 3] == [0, 1]
    assert [m["num_replies"] for m in result.train_metrics_clientapp.values()] == [
        4
    ] * 6
    losses = [m["loss"] for m in result.train_metrics_clientapp.values()]
    assert losses == [2.5, 2.0, 2.0, 2.5, 2.0, 2.0]  # mean over the nodes that trained
    x, targets = np.ones((NUM_NODES, DIM)), [target(i) for i in range(NUM_NODES)]
    for step in range(6):
        for i in range(NUM_NODES):
            if i < 3 or step % 3 == 0:
                x[i] -= RATE * (x[i] - targets[i])
        x = W @ x
    np.testing.assert_allclose(models(strategy), x, rtol=1e-5)


def test_gossip_averages_pairs() -> None:
    strategy = Gossip(CYCLE, 3, seed=5)
    train(strategy, App(), 6)
    x, targets = np.ones((NUM_NODES, DIM)), [target(i) for i in range(NUM_NODES)]
    for step in range(6):
        x -= RATE * (x - targets)
        for edge in strategy.edges_at(step).tolist():
            ends = list(CYCLE.edges[edge])
            x[ends] = x[ends].mean(axis=0)
    np.testing.assert_allclose(models(strategy), x, rtol=1e-5)
    assert strategy.relay.edges.totals()["messages"] == 6 * 2 * 3


def test_asynchronous_gossip_follows_its_clocks() -> None:
    strategy, app = AsynchronousGossip(CYCLE, (1.0, 1.0, 4.0, 2.0), seed=1), App()
    result, grid = train(strategy, app, 40)
    x, targets, now = np.ones((NUM_NODES, DIM)), [target(i) for i in range(4)], 0.0
    ticks = [strategy.tick_at(step) for step in range(40)]
    for step, tick in enumerate(ticks):
        x[tick.vertex] -= RATE * (x[tick.vertex] - targets[tick.vertex])
        ends = list(CYCLE.edges[tick.edge])
        assert tick.vertex in ends
        x[ends] = x[ends].mean(axis=0)
        now += tick.wait
        found = result.train_metrics_clientapp[step + 1]
        assert found["time"] == pytest.approx(now)
        assert found["num_mixed"] == 1
        assert found["loss"] == 1.0 + tick.vertex
    np.testing.assert_allclose(models(strategy), x, rtol=1e-5)
    # Each node numbers its own steps, and only the ends of the active edge get
    # requests.
    assert app.taken == [
        (tick.vertex, sum(t.vertex == tick.vertex for t in ticks[:step]))
        for step, tick in enumerate(ticks)
    ]
    trained = [m for m in grid.messages if m.message_type == "train"]
    assert len(trained) == 2 * (2 * 40 + NUM_NODES)
    expected = NUM_NODES * np.ones(DIM) + app.moved
    np.testing.assert_allclose(models(strategy).sum(axis=0), expected, rtol=1e-6)
    with pytest.raises(SettingError, match="4 speeds above 0"):
        AsynchronousGossip(CYCLE, (1.0, 0.0, 1.0, 1.0))


class FaultWindow(Faults):
    """Injects faults only after the registration and before exchange ``end``."""

    def __init__(self, faults: Faults, end: int) -> None:
        self.faults, self.end = faults, end

    def at(self, exchange: int, node: int, attempt: int) -> Fault:
        inside = 1 < exchange < self.end
        return self.faults.at(exchange, node, attempt) if inside else Fault()

    def shuffle(self, exchange: int, direction: Any, arrivals: list[Any]) -> None:
        self.faults.shuffle(exchange, direction, arrivals)


@pytest.mark.parametrize(
    ("name", "num_rounds"),
    [
        *((name, 40) for name in ("consensus", "compressed", "gossip")),
        # With two requests per round, several consecutive rounds can lack a reply.
        *((name, 150) for name in ("one edge", "asynchronous")),
    ],
)
@pytest.mark.parametrize("noise", [0.0, 0.03], ids=["pull", "noise"])
def test_lost_messages_preserve_the_mean(
    name: str, num_rounds: int, noise: float
) -> None:
    """Nodes either move towards fixed targets, or take random steps."""
    faults = RandomFaults(
        seed=3,
        lose_request=0.2,
        lose_reply=0.2,
        duplicate_request=0.1,
        duplicate_reply=0.1,
        delay=0.1,
        crash_before_save=0.0,
    )
    strategy, app = STRATEGIES[name](), App(noise=noise)
    end = num_rounds - 10
    grid = LoopbackGrid(app.app, NUM_NODES, faults=FaultWindow(faults, end))
    result, _ = train(strategy, app, num_rounds, grid)
    expected = NUM_NODES * np.ones(DIM) + app.moved
    drift = np.linalg.norm(sum_of_models(strategy, grid) - expected)
    drift /= np.linalg.norm(expected)
    print(f"{name}: drift of the mean {drift:.1e} after {num_rounds} rounds")
    assert drift < 1e-12
    # All flows were delivered, so the models alone have this sum, up to one rounding.
    gap = np.linalg.norm(models(strategy).sum(axis=0) - expected)
    assert gap < 6e-8 * np.linalg.norm(expected)
    mixed = [m["num_mixed"] for m in result.train_metrics_clientapp.values()]
    asked = [len(strategy.edges_at(k)) for k in range(num_rounds)]
    assert 0 < sum(mixed[: end - 2]) < 0.7 * sum(asked[: end - 2])
    assert mixed[-5:] == asked[-5:]


def test_state_in_files_survives_crashes(tmp_path: Path) -> None:
    """A crash before Flower saves the Context loses nothing."""
    faults = RandomFaults(
        seed=4,
        lose_reply=0.1,
        crash_before_save=0.1,
        crash_after_reply=0.2,
        lose_memory=0.2,
    )
    app = App(mods=[ConsensusMod(FileHome(tmp_path, durable=False))])
    strategy = Consensus(MIXING, **COMPRESSED)
    grid = LoopbackGrid(app.app, NUM_NODES, faults=FaultWindow(faults, 20))
    with logged() as lines:
        train(strategy, app, 25, grid)
    assert grid.counts()["memory_lost"] > 5
    assert grid.counts()["crashed_before_save"] > 2
    assert not [line for line in lines if "has lost its model" in line]
    expected = NUM_NODES * np.ones(DIM) + app.moved
    gap = np.linalg.norm(models(strategy).sum(axis=0) - expected)
    assert gap < 1e-6 * np.linalg.norm(expected)


@pytest.mark.parametrize("lost", [False, True])
@pytest.mark.parametrize("options", [{}, COMPRESSED], ids=["exact", "compressed"])
def test_node_rejoins_after_twenty_rounds_offline(
    lost: bool, options: dict[str, Any]
) -> None:
    strategy, app = (
        HookedConsensus(MIXING, evaluate_every=5, **options),
        App(num_steps=30),
    )
    grid = LoopbackGrid(app.app, NUM_NODES)
    killed = grid.node_ids[2]

    def before(number: int) -> None:
        if number == 6:
            grid.offline.add(killed)
        if number == 26:
            grid.offline.remove(killed)
            if lost:
                grid.forget(killed)

    strategy.before = before
    with logged() as lines:
        result, _ = train(strategy, app, 50, grid)
    restarts = [line for line in lines if "restarts from its public copy" in line]
    assert len(restarts) == (1 if lost else 0)
    metrics = result.evaluate_metrics_clientapp
    assert [metrics[k]["num_nodes"] for k in (5, 10, 25, 30)] == [4, 3, 3, 4]
    # The other nodes kept mixing along the remaining edges.
    trained = result.train_metrics_clientapp
    assert [trained[k]["num_mixed"] for k in (5, 6, 25)] == [4, 2, 2]
    # After local training stops, all four nodes converge to a consensus.
    assert metrics[30]["consensus_distance"] > 0.05
    assert metrics[50]["consensus_distance"] < 0.05 * metrics[30]["consensus_distance"]
    expected = NUM_NODES * np.ones(DIM) + app.moved
    gap = np.linalg.norm(models(strategy).sum(axis=0) - expected)
    assert (gap < 1e-6 * np.linalg.norm(expected)) == (not lost or not options)


@pytest.mark.parametrize("gamma", [0.0, -0.1, 1.5])
def test_invalid_gamma_and_empty_graph_are_rejected(gamma: float) -> None:
    with pytest.raises(SettingError, match=r"expected gamma in \(0, 1\]"):
        Consensus(MIXING, compressor="sign()", gamma=gamma)
    with pytest.raises(SettingError, match="and a compressor, found gamma"):
        Consensus(MIXING, gamma=0.5)
    with pytest.raises(SettingError, match="a graph with edges"):
        Gossip(topology.complete(1))


class DisconnectingGrid(LoopbackGrid):
    """A grid that lists no nodes for a given number of polls."""

    num_empty_polls: float = 0

    def get_node_ids(self) -> list[int]:
        self.num_empty_polls -= 1
        return [] if self.num_empty_polls >= 0 else list(super().get_node_ids())


def disconnect_at(
    number: int, grid: DisconnectingGrid, num_polls: float
) -> HookedConsensus:
    strategy = HookedConsensus(
        MIXING, node_timeout=0.2 if num_polls == np.inf else 60.0
    )

    def before(round_: int) -> None:
        if round_ == number:
            grid.num_empty_polls = num_polls

    strategy.before = before
    return strategy


def test_run_survives_a_brief_absence_of_all_nodes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(requests, "_POLL_SECONDS", 0.01)
    app = App()
    grid = DisconnectingGrid(app.app, NUM_NODES)
    strategy = disconnect_at(3, grid, 20)
    train(strategy, app, 8, grid)
    np.testing.assert_allclose(models(strategy), expected_models(8), rtol=1e-5)


def test_a_run_ends_if_all_nodes_stay_away(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "_POLL_SECONDS", 0.01)
    app = App()
    grid = DisconnectingGrid(app.app, NUM_NODES)
    with pytest.raises(
        ProtocolError, match=r"24 requests in a row .* no node answered"
    ):
        train(disconnect_at(3, grid, np.inf), app, 8, grid)


def test_error_mentions_nodes_with_an_invalid_partition_id(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(requests, "_POLL_SECONDS", 0.01)
    app = App()
    configs = [{}, {}, {}, {"partition-id": "x"}]
    grid = LoopbackGrid(app.app, NUM_NODES, node_configs=configs)
    with pytest.raises(
        ProtocolError, match=r"missing: \[3\]; .* another partition-id: 1"
    ):
        train(Consensus(MIXING, node_timeout=0.1), app, 2, grid)


def test_gamma_is_tuned_and_unbiased_compressors_are_shrunk(
    caplog: pytest.LogCaptureFixture,
) -> None:
    strategy = Consensus(MIXING, compressor="flat(inner=randk(fraction=0.5))")
    assert strategy.tuned_gamma is None
    train(strategy, App(), 1)
    assert "tuning the step size gamma for flat(" in caplog.text  # tuning can be slow
    assert strategy.tuned_gamma in (0.1, 0.2, 0.4, 0.8)
    assert strategy.gamma is None  # so that the next run tunes it again
    assert strategy.codec() == "flat(inner=shrunk(inner=randk(fraction=0.5)))"


def test_settings_are_checked() -> None:
    with pytest.raises(SettingError, match="Consensus: expected 4 periods"):
        Consensus(MIXING, (1, 2))
    with pytest.raises(SettingError, match="Gossip: expected num_edges"):
        Gossip(CYCLE, 0)
    with pytest.raises(SettingError, match="expected 4 periods"):
        Gossip(CYCLE, train_periods=0)
    with pytest.raises(SettingError, match="Consensus: expected node_timeout of at"):
        Consensus(MIXING, node_timeout=-1.0)
    with pytest.raises(ProtocolError, match=r"call start\(\) first"):
        _ = Gossip(CYCLE).relay


def test_missing_nodes_are_named() -> None:
    strategy = Consensus(max_degree(topology.cycle(5)), node_timeout=0.0)
    with pytest.raises(ProtocolError, match=r"partition-id 0 to 4; missing: \[4\]"):
        train(strategy, App(), 1)


def test_missing_mod_raises_with_advice() -> None:
    for mods in ([], [CompressionMod()]):
        with pytest.raises(ProtocolError, match=r"ConsensusMod\(\) is the first"):
            train(Consensus(MIXING), App(mods=mods), 5)


def test_consensus_and_compression_mods_can_be_combined() -> None:
    for mods in (
        [CompressionMod(), ConsensusMod()],
        [ConsensusMod(), CompressionMod()],
    ):
        strategy = Consensus(MIXING)
        train(strategy, App(mods=mods), 2)
        np.testing.assert_allclose(models(strategy), expected_models(2), rtol=1e-5)


def test_last_log_line_is_the_ledger_summary(
    caplog: pytest.LogCaptureFixture,
) -> None:
    strategy, app = Consensus(MIXING), App()
    with caplog.at_level("INFO", "flwr"):
        train(strategy, app, 2, LoopbackGrid(app.app, NUM_NODES))
    assert caplog.messages[-1] == f"Consensus: {strategy.ledger.summary()}"


def test_corrupted_reply_excludes_only_its_node() -> None:
    strategy, app = Consensus(MIXING), App()
    grid = LoopbackGrid(app.app, NUM_NODES)
    bad = grid.node_ids[1]

    def corrupt(message: Message) -> None:
        if message.metadata.src_node_id == bad and not message.has_error():
            for record in message.content.array_records.values():
                for array in record.values():
                    array.data = array.data[:-3] + b"abc"

    grid.on_reply = corrupt
    with logged() as lines:
        result, _ = train(strategy, app, 3, grid)
    assert any("rejected the reply of partition-1" in line for line in lines)
    assert result.evaluate_metrics_clientapp[3]["num_nodes"] == 3
    assert result.train_metrics_clientapp[3]["num_mixed"] == 2
    assert strategy.ledger.round(3)["dropped"] >= 1
    assert distance(models(strategy)) > 0
