"""Every front end ends its log with one summary, and with advice that is true."""

import gc
import logging
import re

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.plan.causes import Cause
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.strategies.ledger import Ledger
from fl_lowrank.strategies.reporting.array_table import format_array_table
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs as legacy
from tests.support.small_runs import app_of, changing, record_of, train

START = record_of(w=np.random.default_rng(0).normal(size=(300, 200)).astype("f"))
NO_MODEL = legacy.ndarrays_to_parameters([])


@pytest.fixture
def log(caplog):
    gc.collect()  # earlier runs log their summaries when they are released
    caplog.clear()
    with caplog.at_level(logging.INFO, "flwr"):
        yield lambda text: [line for line in caplog.messages if text in line]


def create_grid(num_nodes=2, **settings):
    def step(arrays, partition):
        return {"w": arrays["w"] + np.float32(0.01)}

    return LoopbackGrid(app_of(step, [CompressionMod(**settings)]), num_nodes)


def test_a_released_grid_logs_one_summary(log):
    grid = CompressedGrid(create_grid())
    train(FedAvg(fraction_evaluate=0.0), grid=grid, arrays=START, num_rounds=3)
    summary = grid.ledger.summary()
    del grid
    gc.collect()
    assert log("overall compression") == [f"Compressed: {summary}"]


@pytest.mark.parametrize("fraction", [0.0, 1.0])
def test_a_legacy_run_logs_one_summary(log, fraction):
    strategy = Compressed(legacy.fedavg(fraction_evaluate=fraction), seed=0)
    legacy.train(strategy, legacy.wrapped(), 3)
    assert log("overall compression") == [f"Compressed: {strategy.ledger.summary()}"]


def test_the_advice_on_initial_arrays_predicts_the_ratio(log):
    for settings in {}, {"initial_arrays": START}:
        strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
        train(strategy, grid=create_grid(**settings), arrays=START, num_rounds=3)
    (advice,) = log("CompressionMod(initial_arrays=")
    predicted = float(re.search(r"about (\d+)x", advice)[1])
    summaries = log("overall compression")
    without, found = (float(re.search(r"ratio ([\d.]+)x", s)[1]) for s in summaries)
    assert 2 * without < predicted < 1.2 * found
    assert not log("ratio is only")


def test_only_the_first_message_of_each_client_counts_as_the_initial_model():
    strategy = Compressed(FedAvg(fraction_train=0.4, fraction_evaluate=0.0), seed=0)
    train(strategy, grid=create_grid(5), arrays=START, num_rounds=4)
    (row,) = (r for r in strategy.ledger.arrays() if r["reason"] == "initial")
    size = START[row["array"]].numpy().nbytes
    assert row["bytes_dense"] == len(strategy.ledger.clients) * size


def test_legacy_metrics_configs_and_properties_count_as_at_the_transport(log):
    class Meta(legacy.Quadratic):
        def get_properties(self, config):
            return {"labels": bytes(50_000)}

        def fit(self, parameters, config):
            return *super().fit(parameters, config)[:2], {"gradients": bytes(30_000)}

    proxies = legacy.wrapped(Meta)
    inner = legacy.fedavg(on_evaluate_config_fn=lambda _: {"teacher": "é" * 20_000})
    legacy.train(strategy := Compressed(inner, seed=0), proxies, 2)
    legacy.ask_properties(proxies[0])
    for direction in "up", "down":
        sent, _ = strategy.ledger.count_traffic(direction)
        expected = sum(getattr(proxy, f"bytes_{direction}") for proxy in proxies)
        assert sent == pytest.approx(expected, rel=0.03)
    assert strategy.ledger.round(1)["bytes_up_socket"] > 90_000
    assert len(log("uplink. The largest is 'gradients'")) == 1
    assert len(log("downlink. The largest is 'teacher'")) == 1


def test_the_summary_counts_metrics_and_queries(log):
    def add_gradients(reply):
        reply.content["metrics"]["gradients"] = [0.5] * 30_000  # as large as the model

    mods = [CompressionMod(), changing(add_gradients, 0, 1)]
    app = app_of(lambda arrays, _: {"w": arrays["w"] + np.float32(0.01)}, mods)
    app.query()(lambda message, _: Message(RecordDict(), reply_to=message))
    grid = CompressedGrid(LoopbackGrid(app, 2))
    train(FedAvg(fraction_evaluate=0.0), grid=grid, arrays=START)
    content = RecordDict({"config": ConfigRecord({"keys": [b"ab", b"cde"]})})
    grid.send_and_receive([Message(content, min(grid.get_node_ids()), "query")])
    ledger = grid.ledger
    assert ledger.count_values("down") == {"server-round": 80, "lr": 40, "keys": 9}
    assert "instead of 1.92 MB (2.0x) and received" in ledger.summary()
    assert ledger.round(1)["bytes_up_dense"] == 480_000
    assert Ledger.resumed(ledger.plain()).summary() == ledger.summary()
    (warning,) = log("metrics and config values")
    assert "'gradients', with 960 kB" in warning


def list_explanations(ledger, reason):
    rows = ledger.arrays()
    assert Ledger.resumed(ledger.plain()).arrays() == rows
    return {row["explanation"] for row in rows if row["reason"] == reason}


def test_a_single_round_is_not_blamed_on_failed_clients(log):
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    train(strategy, grid=create_grid(), arrays=START, num_rounds=1)
    expected = Cause.SINGLE_ROUND.message
    assert list_explanations(strategy.ledger, "fallback") == {expected}
    assert log(f"fallback: 'w' {expected}")


def test_a_failure_of_all_clients_is_named():
    class Strict(legacy.Quadratic):
        def fit(self, parameters, config):
            assert legacy.distance(parameters, legacy.initial_model()) == 0.0
            return super().fit(parameters, config)

    strategy = Compressed(legacy.fedavg(fraction_evaluate=0.0), seed=0)
    legacy.train(strategy, legacy.wrapped(Strict), 2)
    found = list_explanations(strategy.ledger, "fallback")
    assert found == {Cause.CLIENTS_FAILED.message}


class Unprompted(legacy.Quadratic):
    def fit(self, parameters, config):
        return super().fit(parameters or legacy.initial_model(), config)


@pytest.mark.parametrize(
    ("connect", "options", "cause"),
    [
        pytest.param(legacy.plain, {}, Cause.NOT_REGISTERED, id="not registered"),
        (legacy.wrapped, {"initial_parameters": NO_MODEL}, Cause.NO_ARRAYS),
        (legacy.wrapped, {"initial_parameters": None}, Cause.MODEL_FROM_CLIENT),
    ],
)
def test_an_uncompressed_legacy_result_has_one_cause(connect, options, cause):
    strategy = Compressed(legacy.fedavg(**options), downlink=None, seed=0)
    legacy.train(strategy, connect(Unprompted), 2)
    assert list_explanations(strategy.ledger, cause.reason) == {cause.message}


def test_the_table_in_the_log_tells_long_names_apart():
    start = "base_model.model.bert.encoder.layer.0.attention.self.query.projection"
    names = [f"{start}.lora_{x}.weight" for x in "AB"]
    common = {"direction": "up", "bytes": 1, "bytes_dense": 1, "mode": "exact"}
    common |= {"reason": "named", "explanation": "is named", "setting": ""}
    table = format_array_table([common | {"array": x} for x in names], names)
    assert "each of '*.lora_A.weight', '*.lora_B.weight' is named." in table
