"""What the quantization steps of both links depend on."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg

from fl_lowrank.defaults import PRECISE_DOWNLINK, PRECISE_UPLINK
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import REQUEST_KEY, Request
from tests.support.downlink_runs import broadcast_in, downlink_of
from tests.support.small_runs import app_of, record_of, record_requests, train

START, CHANGE, NOISE = np.random.default_rng(0).normal(size=(3, 80, 60)).astype("f4")


class Scripted(FedAvg):
    """Publishes the same models, whatever the updates are."""

    def aggregate_train(self, server_round, replies):
        return record_of(w=START + 0.05 * server_round * CHANGE), None


@pytest.mark.parametrize("is_private", [False, True])
@pytest.mark.quick_cases("True")
def test_with_differential_privacy_no_message_depends_on_single_updates(is_private):
    def observe(update):
        inner = Scripted(fraction_evaluate=0.0)
        if is_private:
            inner = DifferentialPrivacyServerSideFixedClipping(inner, 0.0, 1.0, 2)
        grid = LoopbackGrid(app_of(lambda x, _: {"w": x["w"] + update}), 2)
        seen = []

        def record(message):
            if sent := broadcast_in(message):
                request = Request.unpack(message.content["config"][REQUEST_KEY])
                seen.append((sent, (request.relative_step, request.size_factor)))

        grid.on_request = record
        train(
            Compressed(inner, seed=0),
            grid=grid,
            arrays=record_of(w=START),
            num_rounds=3,
        )
        return zip(*seen, strict=True)

    for one, other in zip(observe(0.01 * NOISE), observe(1e-4 * NOISE**3), strict=True):
        assert (one == other) == is_private


def test_frozen_arrays_do_not_count_toward_the_size_of_an_update():
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    app = app_of(lambda x, _: x | {"w": x["w"] + 0.01 * NOISE})
    arrays = record_of(w=START, frozen=np.tile(CHANGE, 9))
    train(strategy, app, arrays=arrays, num_rounds=2)
    sizes = [*downlink_of(strategy).activity.updates.values()]
    assert sizes == pytest.approx([0.01] * 4, rel=0.03)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("second", "spec", "expected"),
    [(0 * START, "auto", True), (CHANGE, "auto", False), (0 * START, "f16()", False)],
)
def test_control_variates_tighten_only_the_defaults(second, spec, expected):
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), spec, downlink=spec, seed=0)
    app = app_of(lambda arrays, _: {n: x + 0.01 * NOISE for n, x in arrays.items()})
    grid = LoopbackGrid(app, 4)
    requests = record_requests(grid)
    train(strategy, grid=grid, arrays=record_of(w=START, c=second), num_rounds=2)
    assert (requests[-1].codec == PRECISE_UPLINK) == expected
    assert (
        str(downlink_of(strategy).requirements.spec) == PRECISE_DOWNLINK
    ) == expected
