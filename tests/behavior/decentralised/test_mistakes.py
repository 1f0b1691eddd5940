"""Faulty nodes and invalid settings in decentralized training."""

from collections.abc import Callable
from typing import Any

import networkx as nx
import numpy as np
import pytest
from flwr.app import (
    Array,
    ArrayRecord,
    Context,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.clientapp import ClientApp

from fl_lowrank.clients import ConsensusMod
from fl_lowrank.clients.storage.default import load_from_context
from fl_lowrank.errors import SettingError
from fl_lowrank.research.mixing.weights import Mixing, metropolis
from fl_lowrank.strategies import AsynchronousGossip, Consensus, Gossip
from fl_lowrank.tools.testing import Fault, LoopbackGrid, ScriptedFaults
from tests.support.decentralised_runs import (
    CYCLE,
    MIXING,
    NUM_NODES,
    STRATEGIES,
    App,
    initial,
    models,
    train,
)
from tests.support.small_runs import logged

BAD = 1


def change_replies(change: Callable[[Message, int], None]) -> Any:
    """Return a mod that calls ``change(reply, call_number)`` on the bad node."""
    calls = [0]

    def mod(message: Message, context: Context, call_next: Any) -> Message:
        reply: Message = call_next(message, context)
        if context.node_config["partition-id"] == BAD:
            calls[0] += 1
            change(reply, calls[0])
        return reply

    return mod


def set_huge_values(reply: Message, number: int) -> None:
    for record in reply.content.array_records.values():
        if "w" in record:
            value = 3e38 if number % 2 else -3e38
            record["w"] = Array(np.full_like(record["w"].numpy(), value))


@pytest.mark.parametrize("name", STRATEGIES)
def test_diverged_models_are_rejected(name: str) -> None:
    """Their differences would overflow, and ruin every node's model."""
    app = App(mods=[ConsensusMod(), change_replies(set_huge_values)])
    grid = LoopbackGrid(app.app, NUM_NODES)
    strategy = STRATEGIES[name]()
    with logged() as lines:
        train(strategy, app, 12, grid)
    assert any(
        "rejected the reply of partition-1: " in x and "has diverged" in x
        for x in lines
    )
    assert not any("rejected the reply of partition-0" in line for line in lines)
    good = np.delete(models(strategy), BAD, axis=0)
    assert np.abs(good).max() < 10.0


def change_metrics(change: Callable[[MetricRecord], None]) -> Any:
    def changed(reply: Message, number: int) -> None:
        del number
        for record in reply.content.metric_records.values():
            change(record)

    return change_replies(changed)


@pytest.mark.parametrize("value", [1e200, -1e308, np.inf, np.nan, 2**62])
def test_overflowing_metric_does_not_end_the_run(value: float) -> None:
    mod = change_metrics(lambda record: record.update(error=value, loss=value))
    app = App(mods=[ConsensusMod(), mod])
    strategy = Consensus(MIXING)
    result, _ = train(strategy, app, 3, LoopbackGrid(app.app, NUM_NODES))
    found = result.evaluate_metrics_clientapp[3]
    assert found["error_agents"][BAD] == pytest.approx(value, nan_ok=True)
    assert found["error_deviation"] > 1e17 or np.isnan(value)
    assert found["partition_agents"] == [0.0, 1.0, 2.0, 3.0]


def test_a_node_without_metrics_does_not_hide_those_of_others() -> None:
    app = App(mods=[ConsensusMod(), change_metrics(MetricRecord.clear)])
    result, _ = train(Consensus(MIXING), app, 3, LoopbackGrid(app.app, NUM_NODES))
    found = result.evaluate_metrics_clientapp[3]
    assert found["partition"] == pytest.approx(5 / 3)
    assert found["partition_deviation"] == pytest.approx(np.std([0, 2, 3]))
    assert np.isnan(found["partition_agents"][BAD])
    assert np.delete(found["partition_agents"], BAD).tolist() == [0.0, 2.0, 3.0]
    assert result.train_metrics_clientapp[3]["loss"] == pytest.approx(8 / 3)


def test_without_evaluation_the_result_is_the_mean_of_public_copies() -> None:
    """Models are collected during evaluation, which this app does not implement."""
    app = ClientApp(mods=[ConsensusMod()])

    @app.train()
    def _(message: Message, context: Context) -> Message:
        w = message.content["arrays"]["w"].numpy() + context.node_config["partition-id"]
        arrays = {"w": Array(w), "count": message.content["arrays"]["count"]}
        return Message(RecordDict({"arrays": ArrayRecord(arrays)}), reply_to=message)

    strategy = Consensus(MIXING)
    with logged() as lines:
        result = strategy.start(LoopbackGrid(app, NUM_NODES), initial(), 2)
    mean = strategy.relay.public.mean(dim=0).numpy()
    np.testing.assert_allclose(result.arrays["w"].numpy(), mean, rtol=1e-6)
    assert mean[0] > 2.0
    assert "Consensus: partition-0: " in lines[0]
    assert "evaluate" in lines[0]
    assert "no node sent its model" in lines[-1]


def test_each_failure_of_a_node_is_logged() -> None:
    def fail(message: Message, context: Context, call_next: Any) -> Message:
        if context.node_config["partition-id"] == BAD and message.metadata.message_type:
            raise MemoryError("no room")
        return call_next(message, context)

    with logged() as lines:
        train(Consensus(MIXING), App(mods=[ConsensusMod(), fail]), 3)
    errors = [line for line in lines if "no room" in line]
    assert len(errors) == 3 + 3  # rounds, and attempts to evaluate
    assert all(line.startswith("Consensus: partition-1: ") for line in errors)


def test_periods_that_prevent_mixing_cause_a_warning() -> None:
    for periods, num_rounds, expected in (
        ((7, 11, 13, 17), 70, 1),
        (50, 40, 1),
        ((1, 1, 2, 2), 3, 0),
        (2, 3, 0),
    ):
        with logged() as lines:
            Consensus(MIXING, periods).start(
                LoopbackGrid(App().app, NUM_NODES), initial(), num_rounds
            )
        assert sum("do not mix again" in line for line in lines) == expected


def test_metric_of_a_single_node_is_not_aggregated() -> None:
    app = App(
        mods=[ConsensusMod(), change_metrics(lambda record: record.update(mine=1.0))]
    )
    result, _ = train(Consensus(MIXING), app, 3, LoopbackGrid(app.app, NUM_NODES))
    assert "mine" not in result.evaluate_metrics_clientapp[3]


def test_dead_node_listed_first_does_not_end_the_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    app = App()
    grid = LoopbackGrid(
        app.app, NUM_NODES, faults=ScriptedFaults({(1, 3): Fault(reply=())})
    )
    listed, num_polls = list(grid.node_ids), [0]

    def get_node_ids() -> list[int]:
        num_polls[0] += 1
        return listed[-1:] if num_polls[0] == 1 else listed

    monkeypatch.setattr(grid, "get_node_ids", get_node_ids)
    monkeypatch.setattr(
        "fl_lowrank.strategies.decentralised.exchange._POLL_SECONDS", 0.01
    )
    monkeypatch.setattr("fl_lowrank.strategies.nodes.registry.RETRY_SECONDS", 0.0)
    strategy = Consensus(MIXING)
    train(strategy, app, 3, grid)
    assert len(models(strategy)) == NUM_NODES


def test_two_spellings_of_a_partition_are_not_one_vertex() -> None:
    app = App()
    configs: list[dict[str, Any]] = [{}, {}, {}, {}, {"partition-id": "00"}]
    grid = LoopbackGrid(app.app, 5, node_configs=configs)
    strategy = Consensus(MIXING)
    with logged() as lines:
        train(strategy, app, 4, grid)
    assert any(
        "without a matching partition-id: partition-00" in line for line in lines
    )
    assert {node for node, _ in app.taken} == set(range(NUM_NODES))


def test_public_copies_are_bitwise_equal_on_server_and_nodes() -> None:
    """This also holds if one float64 array makes the server's rows float64."""
    app = ClientApp(mods=[ConsensusMod()])

    @app.train()
    def step(message: Message, context: Context) -> Message:
        del context
        record = message.content["arrays"]
        rng = np.random.default_rng(int(record["count"].numpy()))
        moved = {
            name: Array((x + rng.normal(size=x.shape)).astype(dtype))
            for name, dtype in (("w", np.float32), ("wide", np.float64))
            for x in [record[name].numpy()]
        }
        moved["count"] = Array(np.asarray(record["count"].numpy() + 1))
        message.content["arrays"] = ArrayRecord(moved)
        return Message(message.content, reply_to=message)

    @app.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        del context
        message.content["metrics"] = MetricRecord()
        del message.content["arrays"]
        return Message(message.content, reply_to=message)

    arrays = ArrayRecord(
        {
            "w": Array(np.ones(30, np.float32)),
            "wide": Array(np.ones(5)),
            "count": Array(np.array(0)),
        }
    )
    strategy = Consensus(MIXING, compressor="qsgd(levels=7)", gamma=0.2)
    grid = LoopbackGrid(app, NUM_NODES)
    strategy.start(grid, arrays, 5)
    for vertex, node in enumerate(grid.node_ids):
        memory = load_from_context(grid.contexts[node])
        public = strategy.relay.rows.cut(strategy.relay.public[vertex])
        assert np.array_equal(public["w"].numpy(), memory.tensors["public/w"].numpy())


MISTAKES: dict[str, tuple[Callable[[], Any], str]] = {
    "a graph for weights": (
        lambda: Consensus(CYCLE),
        r"expected a Mixing, such as metropolis\(topology.cycle\(4\)\), found a Topol",
    ),
    "weights for a graph": (lambda: Gossip(MIXING), "a Topology, .* found a Mixing"),
    "a graph of networkx": (
        lambda: metropolis(nx.cycle_graph(4)),
        r"cycle\(4\) or from_networkx\(graph\), found a Graph",
    ),
    "rho of 1": (lambda: Consensus(Mixing(CYCLE, [0.5] * 4)), "rho is 1 and must be"),
    "rho of 3": (lambda: Consensus(Mixing(CYCLE, [1.0] * 4)), "rho is 3 and must be"),
    "half a period": (lambda: Consensus(MIXING, 1.5), "4 periods .integers of"),
    "half an edge": (
        lambda: Gossip(CYCLE, 2.5),
        "num_edges to be an integer .* found 2.5",
    ),
    "no period": (
        lambda: Gossip(CYCLE, period=0),
        "period to be an integer .* found 0",
    ),
    "evaluate every -1": (
        lambda: AsynchronousGossip(CYCLE, evaluate_every=-1),
        "evaluate_every to be an integer of at least 0, found -1",
    ),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_invalid_arguments_raise_clear_errors(name: str) -> None:
    make, reason = MISTAKES[name]
    with pytest.raises(SettingError, match=reason):
        make()


@pytest.mark.parametrize("name", STRATEGIES)
def test_model_without_parameters_is_rejected(name: str) -> None:
    strategy = STRATEGIES[name]()
    strategy.exact = ("*",)
    app = App()
    with pytest.raises(SettingError, match="a model with parameters to mix"):
        train(strategy, app, 1)
