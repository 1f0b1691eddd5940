"""The app's metrics keep their values, also under a key that fl-lowrank reports."""

from __future__ import annotations

import logging

import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import quadratic_app, train


def report(metrics, rounds=range(1, 10)):
    """Return a grid whose clients add metrics to their replies in some rounds."""

    def add(message, context, call_next):
        reply = call_next(message, context)
        if message.content["config"]["server-round"] in rounds:
            reply.content["metrics"].update(metrics)
        return reply

    return LoopbackGrid(quadratic_app([CompressionMod(), add]), 2)


@pytest.mark.parametrize("make", [FedAvg, lambda **given: FedBuff(2, 2, **given)])
def test_the_result_and_the_log_show_the_apps_values(make, caplog):
    caplog.set_level(logging.INFO, "flwr")
    own = {"nmse": 0.25, "dropped": 0.0, "bytes_up": 7.0, "staleness": 5.0}
    strategy = Compressed(make(fraction_evaluate=0.0), seed=0)
    for metrics in train(strategy, grid=report(own)).train_metrics_clientapp.values():
        assert {key: metrics[key] for key in own} == pytest.approx(own)
        assert metrics["bytes_down"] > 0
    assert strategy.ledger.round(1)["bytes_up"] > 7
    lines = [line for line in caplog.messages if "Aggregated MetricRecord" in line]
    assert len(lines) == 2
    assert all("'nmse': 0.25" in x and "'dropped': 0.0" in x for x in lines)
    assert not any("num_replies" in line for line in caplog.messages)


def test_the_ledger_fills_no_gap_in_a_metric_of_the_app(tmp_path):
    grid, path = report({"dropped": 7}, rounds=[2]), tmp_path / "run.ckpt"
    for num_rounds in 1, 2, 3:
        strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0, checkpoint=path)
        resume = path if path.exists() else None
        result = train(strategy, grid=grid, num_rounds=num_rounds, resume=resume)
    found = [m.get("dropped") for m in result.train_metrics_clientapp.values()]
    assert found == [None, pytest.approx(7), None]
