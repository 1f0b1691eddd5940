"""Every front end ends its log with one summary, and with advice that is true."""

from __future__ import annotations

import gc
import logging
import re

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.legacy import federation as legacy
from tests.strategies.federation import app_of, record_of, train

START = record_of(w=np.random.default_rng(0).normal(size=(300, 200)).astype("f"))


@pytest.fixture
def log(caplog):
    gc.collect()  # earlier runs log their summaries when they are released
    caplog.clear()
    with caplog.at_level(logging.INFO, "flwr"):
        yield lambda text: [line for line in caplog.messages if text in line]


def create_grid(**settings):
    def step(arrays, partition):
        return {"w": arrays["w"] + np.float32(0.01)}

    return LoopbackGrid(app_of(step, [CompressionMod(**settings)]), 2)


def test_a_released_grid_logs_one_summary(log):
    grid = CompressedGrid(create_grid())
    train(FedAvg(fraction_evaluate=0.0), grid=grid, arrays=START, num_rounds=3)
    summary = grid.ledger.summary()
    del grid
    gc.collect()
    assert log("overall compression") == [f"Compressed: {summary}"]


@pytest.mark.parametrize("fraction", [0.0, 1.0])
def test_a_legacy_run_logs_one_summary(log, fraction):
    strategy = Compressed(legacy.fedavg(fraction_evaluate=fraction))
    legacy.train(strategy, legacy.wrapped(), 3)
    assert log("overall compression") == [f"Compressed: {strategy.ledger.summary()}"]


def test_the_advice_on_initial_arrays_predicts_the_ratio(log):
    for settings in {}, {"initial_arrays": START}:
        strategy = Compressed(FedAvg(fraction_evaluate=0.0))
        train(strategy, grid=create_grid(**settings), arrays=START, num_rounds=3)
    (advice,) = log("CompressionMod(initial_arrays=model)")
    predicted = float(re.search(r"about (\d+)x", advice)[1])
    summaries = log("overall compression")
    without, found = (float(re.search(r"ratio ([\d.]+)x", s)[1]) for s in summaries)
    assert 2 * without < predicted < 1.2 * found
    assert not log("ratio is only")
