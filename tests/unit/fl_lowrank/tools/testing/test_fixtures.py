"""Tests for the `federation` fixture, and for the examples in docs/guide/testing.md."""

import os
import random
import re
from collections.abc import Callable

import pytest
from flwr.app import ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.flower.internals import ErrorCode
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import EventKind, Fault, Federation, ScriptedFaults
from tests.support.platforms import posix_only
from tests.support.small_runs import initial_arrays, quadratic_app
from tests.support.sources import ROOT

pytest_plugins = ["fl_lowrank.tools.testing.fixtures"]


def read_examples() -> list[str]:
    page = (ROOT / "docs" / "guide" / "testing.md").read_text("utf-8")
    return re.findall(r"^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE)


def test_documented_unit_test_passes() -> None:
    exec(read_examples()[0] + "test_weighted_mean()", {})


def test_grid_metrics_match_the_strategys_aggregates(federation: Federation) -> None:
    for strategy in (FedAvg(), Compressed(FedAvg(), seed=0)):
        grid = federation(quadratic_app(), 4)
        result = strategy.start(grid, initial_arrays(), num_rounds=2)
        expected = [m["error"] for m in result.evaluate_metrics_clientapp.values()]
        assert [m["error"] for m in grid.metrics()] == pytest.approx(expected)
        assert len(grid.metrics("train")) == 2


def test_missing_metrics_error_lists_the_available_ones(
    federation: Federation,
) -> None:
    grid = federation(quadratic_app(), 4)
    FedAvg(fraction_evaluate=0.0).start(grid, initial_arrays(), num_rounds=1)
    with pytest.raises(LookupError, match=r"'evaluate'.*found metrics for \['train'\]"):
        grid.metrics()


def test_a_server_app_gets_the_clients_run_config(federation: Federation) -> None:
    app, seen = ServerApp(), []

    @app.main()
    def main(grid: Grid, context: Context) -> None:
        seen.append((list(grid.get_node_ids()), context.run_config, context.run_id))

    grid = federation(quadratic_app(), 2, run_config={"lr": 0.5})
    grid.run_app(app)
    assert seen == [(sorted(grid.node_ids), {"lr": 0.5}, grid.run.run_id)]


def failing_app() -> ClientApp:
    app = ClientApp()

    @app.train()
    def train(message: Message, context: Context) -> Message:
        raise ZeroDivisionError("a mistake in the app")

    return app


def request_of(grid: Grid) -> Message:
    (node,) = grid.get_node_ids()
    return Message(RecordDict({"c": ConfigRecord({"b": b"abc"})}), node, "train")


def test_an_exception_of_a_client_fails_the_test(federation: Federation) -> None:
    grid = federation(failing_app(), 1)
    with pytest.raises(ZeroDivisionError, match="a mistake in the app") as caught:
        grid.send_and_receive([request_of(grid)])
    assert caught.value.__notes__ == ["raised by the client app of partition 0"]


def test_a_corrupted_request_does_not_fail_the_test(
    federation: Federation,
) -> None:
    faults = ScriptedFaults({(1, 0): Fault(damage_request=True)})
    grid = federation(failing_app(), 1, faults=faults)
    (reply,) = grid.send_and_receive([request_of(grid)])
    assert "a mistake in the app" in reply.error.reason
    assert grid.counts()[EventKind.REQUEST_DAMAGED] == 1


def test_each_federation_reseeds_the_random_generator(federation: Federation) -> None:
    draws = []
    for seed in (0, 0, 1):
        grid = federation(quadratic_app(), 1, seed=seed)
        draws.append((random.random(), *grid.node_ids))
    assert draws[0] == draws[1]
    assert not {*draws[0]} & {*draws[2]}


def test_damage_changes_one_byte_and_spares_metrics(federation: Federation) -> None:
    app = ClientApp()

    @app.train()
    def train(message: Message, context: Context) -> Message:
        arrived.append(message.content["c"]["b"])
        metrics = MetricRecord({"x": 1.0})
        return Message(RecordDict({"m": metrics}), reply_to=message)

    arrived: list[bytes] = []
    faults = ScriptedFaults({(1, 0): Fault(damage_request=True, damage_reply=True)})
    grid = federation(app, 1, faults=faults)
    (reply,) = grid.send_and_receive([request_of(grid)])
    (found,) = arrived
    assert sum(a != b for a, b in zip(found, b"abc", strict=True)) == 1
    assert reply.content["m"] == {"x": 1.0}  # metrics are never corrupted
    assert EventKind.REPLY_DAMAGED not in grid.counts()


#: Global state between messages, which works only if an app runs in one process.
KEPT: list[str] = []


def stateful_app(fail: Callable[[], object] = lambda: None) -> ClientApp:
    app = ClientApp()

    @app.train()
    def train(message: Message, context: Context) -> Message:
        KEPT.append("model")
        context.state["calls"] = ConfigRecord({"n": len(KEPT)})
        fail()
        metrics = MetricRecord({"kept": len(KEPT), "draw": random.random()})
        return Message(RecordDict({"m": metrics}), reply_to=message)

    return app


@posix_only("new_process needs fork")
def test_new_process_discards_global_variables(
    federation: Federation,
) -> None:
    """Random numbers still differ between messages, and repeat in the next run."""
    draws = []
    for _ in range(2):
        grid = federation(stateful_app(), 1, new_process=True)
        for _ in range(2):
            (reply,) = grid.send_and_receive([request_of(grid)])
            assert reply.content["m"]["kept"] == 1
            draws.append(reply.content["m"]["draw"])
    assert KEPT == []
    assert draws[:2] == draws[2:]
    assert draws[0] != draws[1]


@posix_only("new_process needs fork")
def test_new_process_reports_exceptions_and_crashes(federation: Federation) -> None:
    """The state is saved after an exception, but not after a crash."""

    class KeywordOnlyError(Exception):
        def __init__(self, *, what: str) -> None:
            super().__init__(what)

    def fail() -> None:
        raise KeywordOnlyError(what="no such file")

    grid = federation(stateful_app(fail), 1, new_process=True, raise_errors=False)
    (reply,) = grid.send_and_receive([request_of(grid)])
    assert reply.error.code == ErrorCode.CLIENT_APP_RAISED_EXCEPTION
    assert "no such file" in reply.error.reason
    assert "calls" in grid.contexts[grid.node_ids[0]].state

    grid = federation(stateful_app(lambda: os._exit(9)), 1, new_process=True)
    assert grid.send_and_receive([request_of(grid)]) == []
    assert "calls" not in grid.contexts[grid.node_ids[0]].state
