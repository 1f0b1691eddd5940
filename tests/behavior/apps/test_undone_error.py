"""The downlink's error stays out of the model, even if training undoes it."""

import numpy as np
import pytest
import torch
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.aggregation.undone_error import restore_undone_error
from tests.support.federations import Federation, draw
from tests.support.small_runs import app_of, record_of, run_state_of, train


@pytest.mark.parametrize(("share", "restored"), [(0.8, 0.8), (0.2, 0.0)])
def test_only_a_large_share_is_restored(share, restored):
    model, error, change, step = np.random.default_rng(0).normal(size=(4, 5000))
    model += 100.0  # no entry changes its sign
    expected = model + 0.5 * change + 0.1 * step - (share - restored) * error
    mean = record_of(w=expected - restored * error)
    received = {"w": torch.from_numpy(model + error)}
    previous = record_of(w=model - change)
    restore_undone_error(mean, ["w"], {"w": model}, received, previous)
    np.testing.assert_allclose(mean["w"].numpy(), expected, atol=0.02)


def test_nearly_solved_regression_has_the_loss_of_plain_flower():
    generator = torch.Generator().manual_seed(0)
    x, truth, noise = (
        torch.randn(shape, generator=generator)
        for shape in ((4, 512, 256), (256, 448), (4, 512, 448))
    )
    y = x @ truth / 16 + 0.1 * noise
    initial = torch.empty(truth.shape).uniform_(-1, 1, generator=generator) / 16

    def fit(arrays, client):
        w = torch.tensor(arrays["w"], requires_grad=True)
        optimizer = torch.optim.Adam([w], 0.006)
        for inputs, targets in zip(
            x[client].split(64), y[client].split(64), strict=True
        ):
            optimizer.zero_grad()
            (inputs @ w - targets).square().mean().backward()
            optimizer.step()
        return {"w": w.detach().numpy()}

    def compute_test_loss(strategy, mods):
        app, arrays = app_of(fit, mods), record_of(w=initial.numpy())
        result = train(strategy, app, num_rounds=8, num_nodes=3, arrays=arrays)
        return float(
            (x[3] @ torch.tensor(result.arrays["w"].numpy()) - y[3]).square().mean()
        )

    plain = compute_test_loss(FedAvg(fraction_evaluate=0.0), [])
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    assert compute_test_loss(strategy, [CompressionMod()]) < 1.05 * plain


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_the_previous_model_outlasts_recovery_and_a_resume(is_forgotten, tmp_path):
    path = tmp_path / "run.ckpt"
    run = Federation().run(2, checkpoint=path)
    if is_forgotten:
        run_state_of(run.wrapper).recovery.record_restart()
        run.wrapper._current_run.save_checkpoint()
    assert path.stat().st_size < 2.9 * draw(0).nbytes  # that model is stored once
    resumed = Compressed(run.wrapper.inner, resume=path)
    resumed.start(run.grid, record_of(**run.initial), 2)
    previous = run_state_of(resumed).previous_model["w"].numpy()
    np.testing.assert_array_equal(previous, run.models[1]["w"])
