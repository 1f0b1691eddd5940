"""Training and evaluation convert the user's images in the same way."""

from pathlib import Path

import numpy as np
import pytest

from fl_lowrank.tools.testing import LoopbackGrid
from simulations.client_app import app
from simulations.config import Settings
from simulations.server_app import run_federated


def compute_losses(path: Path, x: np.ndarray) -> list[float]:
    """Return a round's losses on the training, the held-out and the test samples."""
    y = np.arange(len(x)) % 3
    np.savez(path, x_train=x[:60], y_train=y[:60], x_test=x[60:], y_test=y[60:])
    settings = Settings(dataset=str(path), model="mlp", uplink="none", num_rounds=1)
    grid = LoopbackGrid(app, 2, run_config=settings.to_run_config())
    result = run_federated(grid, settings)
    return [
        result.train_metrics_clientapp[1]["train_loss"],
        result.evaluate_metrics_clientapp[1]["eval_loss"],
        result.evaluate_metrics_serverapp[1]["loss"],
    ]


def test_raw_images_give_the_losses_of_prepared_ones(tmp_path: Path) -> None:
    raw = np.random.default_rng(0).integers(0, 256, (80, 6, 8, 3), dtype=np.uint8)
    prepared = raw.transpose(0, 3, 1, 2).astype(np.float32) / 255
    expected = compute_losses(tmp_path / "prepared.npz", prepared)
    assert compute_losses(tmp_path / "raw.npz", raw) == pytest.approx(expected)
