"""The app's metrics keep their values, also under a key that fl-lowrank reports."""

import logging
from fractions import Fraction

import numpy as np
import pytest
import torch
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.compat.checkpoints import _upgrade_metrics
from fl_lowrank.strategies import Compressed, FedBuff
from fl_lowrank.strategies.checkpoint.metric_lines import decode_metrics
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


@pytest.mark.parametrize("make", [FedAvg, lambda **given: FedBuff(2, 2, **given)])
def test_metrics_in_a_dict_keep_their_types_across_a_resume(make, tmp_path):
    own = {
        "loss": np.float32(0.5),
        "site": "first\nsecond",
        "matrix": np.eye(2),
        "tensor": torch.tensor(2.0),
        ("class", 1): {3: (None, True)},
    }

    def measure(*_):
        return own | {"other": Fraction(1, 3)}

    grid, path = report({}), tmp_path / "run.ckpt"
    for num_rounds, resume in (1, None), (2, path):
        inner = make(train_metrics_aggr_fn=measure, evaluate_metrics_aggr_fn=measure)
        strategy = Compressed(inner, checkpoint=path, resume=resume)
        result = train(strategy, grid=grid, num_rounds=num_rounds, evaluate_fn=measure)
    for table in (
        result.train_metrics_clientapp,
        result.evaluate_metrics_clientapp,
        result.evaluate_metrics_serverapp,
    ):
        for metrics in table.values():
            assert type(metrics) is dict
            assert repr({key: metrics[key] for key in own}) == repr(own)
        assert (table[1]["other"], table[2]["other"]) == ("1/3", Fraction(1, 3))
    assert result.train_metrics_clientapp[1]["bytes_up"] > 0


def test_a_dict_in_an_older_checkpoint_can_be_read():
    line = _upgrade_metrics(np.frombuffer(b'[2, {"site": "first"}]', np.uint8))
    assert decode_metrics(line.tobytes()) == (2, {"site": "first"})
