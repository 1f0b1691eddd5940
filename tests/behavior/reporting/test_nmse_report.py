"""The ledger reports the compression error of every lossy uplink."""

import logging

import numpy as np
import pytest
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedAvg,
)

from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.messaging.run_state import RunState
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.random_arrays import noise
from tests.support.small_runs import app_of, logged, record_of, record_requests, train

SHAPE = 80, 60
MODEL = {"a": noise(0, SHAPE), "b": noise(1, SHAPE)}
UPDATE = {"a": 0.01 * noise(2, SHAPE), "b": 0.02 * noise(3, SHAPE)}
TOPK = "topk(fraction=0.1)"


def flatten(arrays):
    return np.concatenate([np.ravel(x) for x in arrays], dtype=np.float64)


def run(uplink, updates=(UPDATE,), wrap=lambda inner: inner, **settings):
    """Return each round's NMSE, the changes of the model, and the requests."""
    inner = FedAvg(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1)
    strategy = Compressed(wrap(inner), uplink, downlink=None, seed=0, **settings)
    app = app_of(lambda arrays, i: {n: x + updates[i][n] for n, x in arrays.items()})
    grid = LoopbackGrid(app, len(updates))
    requests, models = record_requests(grid), []
    train(
        strategy,
        grid=grid,
        arrays=record_of(**MODEL),
        num_rounds=3,
        evaluate_fn=lambda _, x: models.append(flatten(x.to_numpy_ndarrays())),
    )
    rows = [strategy.ledger.round(round_) for round_ in (1, 2, 3)]
    assert all(row["num_replies"] and not row["dropped"] for row in rows)
    return [row.get("nmse") for row in rows], np.diff(models, axis=0), requests


def expect_nmse(x, decoded):
    return pytest.approx(np.square(x - decoded).sum() / np.square(x).sum(), rel=2e-3)


@pytest.mark.parametrize(
    "uplink",
    [
        "powersgd(rank=2) >> ecsq(nmse=0.01)",
        "sparse_dithering(nu=0.5)",
        "waterfill(overall=0.5)",
        f"a: {TOPK}; *: auto",
    ],
)
def test_the_input_includes_the_residual(uplink):
    errors, changes, _ = run(uplink)
    residual = 0.0
    for nmse, decoded in zip(errors, changes, strict=True):
        x = flatten(UPDATE.values()) + residual
        assert nmse == expect_nmse(x, decoded)
        residual = x - decoded


def test_a_round_reports_the_mean_over_its_clients():
    updates = [{"a": 0.01 * noise(i, SHAPE) ** i, "b": 0.0} for i in (1, 3, 5)]
    squares = np.sort([np.square(update["a"]).ravel() for update in updates])
    dropped = squares[:, :-50].sum(1) / squares.sum(1)
    errors, _, _ = run("a: topk(k=50); *: identity()", updates)
    assert errors[0] == pytest.approx(dropped.mean(), rel=2e-3)


def test_the_input_of_ef21_is_the_difference_to_its_state():
    errors, changes, _ = run(TOPK, feedback="ef21")
    x = flatten(UPDATE.values())
    assert errors[1] == expect_nmse(x - changes[0], changes[1] - changes[0])


def test_the_error_of_an_unbiased_compressor_exceeds_one():
    errors, changes, _ = run("randk(fraction=0.1)", feedback="plain")
    assert errors == [expect_nmse(flatten(UPDATE.values()), x) for x in changes]
    assert min(errors) > 5.0


@pytest.mark.parametrize("feedback", ["ef", "plain"])
def test_rows_that_a_mask_keeps_have_no_error(feedback):
    update = {name: x.copy() for name, x in UPDATE.items()}
    update["b"][10:] = 0.0
    errors, changes, _ = run("sign()", [update], feedback=feedback)
    assert errors[0] == expect_nmse(flatten(update.values()), changes[0])


def test_lossless_and_zero_updates_have_no_report():
    assert run("identity()")[0] == [None] * 3
    assert run(TOPK, [dict.fromkeys(MODEL, 0.0)])[0] == [None] * 3


@pytest.mark.parametrize(
    "wrapper",
    [
        DifferentialPrivacyClientSideFixedClipping,
        DifferentialPrivacyServerSideFixedClipping,
    ],
)
def test_a_dp_wrapper_gets_no_report(wrapper):
    errors, _, requests = run(
        f"*: {TOPK}", wrap=lambda inner: wrapper(inner, 0.001, 5.0, 1), feedback="plain"
    )
    assert errors == [None] * 3
    assert not any(request.asks_nmse for request in requests)


def test_clipped_updates_report_no_error():
    errors, _, requests = run(TOPK, clipped=True)
    assert errors == [None] * 3
    assert not any(request.asks_nmse for request in requests)


@pytest.mark.parametrize(
    "uplink",
    [
        "b: topk(k=5); *: waterfill(nmse=0.1)",
        "b: topk(k=5); *: waterfill(bytes=3000)",
        "steps(topk(k=5), at=2, then=waterfill(bytes=6000))",
    ],
)
def test_the_report_neither_steers_nor_warns(uplink, monkeypatch):
    with logged() as warnings:
        errors, changes, _ = run(uplink)
    assert errors[0] > 0.7
    assert not [line for line in warnings if "Compressed" in line]
    monkeypatch.setattr(RunState, "allows_nmse_reports", False)
    np.testing.assert_array_equal(run(uplink)[1], changes)


@pytest.mark.parametrize(
    "uplink", [TOPK, "waterfill(nmse=0.1)", "a: f16(); *: auto", "auto"]
)
def test_the_summary_has_the_mean_of_a_written_uplink(uplink, caplog):
    with caplog.at_level(logging.INFO, "flwr"):
        errors, _, _ = run(uplink)
    summary = [line for line in caplog.messages if "Clients sent" in line][-1]
    assert summary.endswith(f"nmse {np.mean(errors):.3g}") == (uplink != "auto")
