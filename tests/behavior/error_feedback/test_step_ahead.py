"""Step-ahead error feedback: a client adds half its residual to the model it trains.

Clients that move far towards their own optimum in each round recompute the correction
that their residual already holds. Adding the full residual on top would overshoot.
"""

from pathlib import Path

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.defaults import DEFAULT_UPLINK
from fl_lowrank.feedback import EF
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import TRAIN
from tests.support.small_runs import (
    NUM_NODES,
    Arrays,
    app_of,
    logged,
    quadratic_app,
    record_of,
    record_requests,
    train,
)

SIZE = 1000
_rng = np.random.default_rng(7)
_COMMON = _rng.normal(size=SIZE)
OPTIMA = _COMMON + 0.5 * _rng.normal(size=(NUM_NODES, SIZE))


def measure_error(uplink: str, decades: float, num_rounds: int) -> float:
    """Train, and return the NMSE to the optimum, with each entry in its own scale.

    In each round, a client moves 70% of the way to its own optimum. The magnitudes of
    the weights span ``decades`` orders of magnitude, as with unscaled features.
    """
    scales = 10 ** np.random.default_rng(8).uniform(-decades / 2, decades / 2, SIZE)

    def step(arrays: Arrays, partition: int) -> Arrays:
        w = arrays["w"] / scales
        return {"w": ((w + 0.7 * (OPTIMA[partition] - w)) * scales).astype(np.float32)}

    found = train(
        Compressed(FedAvg(fraction_evaluate=0.0), uplink, seed=0),
        app_of(step),
        arrays=record_of(w=np.zeros(SIZE, np.float32)),
        num_rounds=num_rounds,
    )
    optimum = OPTIMA.mean(0)
    distance = found.arrays["w"].numpy() / scales - optimum
    return float(np.sum(distance**2) / np.sum(optimum**2))


def test_step_ahead_avoids_overshooting_the_optimum() -> None:
    """Without step-ahead, the error stays about four times as large."""
    assert measure_error("*: topk(fraction=0.1)", 0, 10) < 0.05


def test_weights_of_very_different_magnitudes_converge() -> None:
    """A shared quantization step would always round the small weights to zero."""
    with logged() as lines:
        assert measure_error(DEFAULT_UPLINK, 5, 10) < 0.01
    assert any("relative precision  uneven" in line for line in lines)


def test_a_run_of_one_round_is_nearly_lossless() -> None:
    """No later round could send the residual, as when collecting feature statistics."""
    scales = 10.0 ** np.random.default_rng(3).integers(-3, 4, 5000)

    def step(arrays: Arrays, partition: int) -> Arrays:
        values = np.random.default_rng(partition).normal(size=5000) * scales
        return {"mean": values.astype(np.float32), "var": np.float32(values**2)}

    zeros = record_of(mean=np.zeros(5000, np.float32), var=np.zeros(5000, np.float32))
    plain, found = (
        train(
            wrap(FedAvg(fraction_evaluate=0.0)),
            app_of(step),
            arrays=zeros,
            num_rounds=1,
        )
        for wrap in (lambda inner: inner, Compressed)
    )
    for name, x in plain.arrays.items():
        np.testing.assert_allclose(found.arrays[name].numpy(), x.numpy(), rtol=1e-3)


def test_runs_of_older_releases_resume_without_step_ahead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Resuming with a newer release must not change the final model."""
    path = tmp_path / "checkpoint"
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    requests = record_requests(grid)
    monkeypatch.setattr(EF, "fitted", lambda feedback, guarantee: feedback)
    for resume in (None, path):
        strategy = Compressed(FedAvg(fraction_evaluate=0.0), checkpoint=path, seed=0)
        train(strategy, grid=grid, num_rounds=2 if resume else 1, resume=resume)
        monkeypatch.undo()
    feedbacks = [request.feedback for request in requests if request.purpose == TRAIN]
    assert feedbacks == ["ef"] * 2 * NUM_NODES
