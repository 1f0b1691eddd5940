"""Control variates make both links more precise."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.defaults import PRECISE_DOWNLINK, PRECISE_UPLINK
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.downlink_runs import downlink_of
from tests.support.small_runs import app_of, record_of, record_requests, train

START, CHANGE, NOISE = np.random.default_rng(0).normal(size=(3, 80, 60)).astype("f4")


@pytest.mark.parametrize(
    ("first", "second", "spec", "expected"),
    [
        (START, 0 * START, "auto", True),
        (0 * START, 0 * START, "auto", True),
        (START, CHANGE, "auto", False),
        (START, 0 * START, "f16()", False),
    ],
)
def test_control_variates_tighten_only_the_defaults(first, second, spec, expected):
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), spec, downlink=spec, seed=0)
    app = app_of(lambda arrays, _: {n: x + 0.01 * NOISE for n, x in arrays.items()})
    grid = LoopbackGrid(app, 4)
    requests = record_requests(grid)
    train(strategy, grid=grid, arrays=record_of(w=first, c=second), num_rounds=2)
    assert (requests[-1].codec == PRECISE_UPLINK) == expected
    assert (
        str(downlink_of(strategy).requirements.spec) == PRECISE_DOWNLINK
    ) == expected
