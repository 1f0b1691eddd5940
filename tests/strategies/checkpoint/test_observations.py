"""A checkpoint keeps what the server has learned from the clients' updates."""

import numpy as np
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import app_of, record_of, train


def test_the_clipping_bound_holds_after_a_resume_with_too_few_clients(tmp_path):
    """Three updates of norm 1 show the bound. The residuals then double an entry."""
    initial = np.float32([20, -21, 22, -23])
    updates = np.float32([[4, 3, 0, 0], [21, 20, 0, 0], [45, 28, 0, 0]])
    updates /= np.linalg.norm(updates, axis=1, keepdims=True)
    grid = LoopbackGrid(app_of(lambda x, client: {"w": x["w"] + updates[client]}), 3)

    def run(num_rounds, fraction_train, **paths):
        inner = FedAvg(fraction_train, fraction_evaluate=0.0)
        strategy = Compressed(inner, "*: topk(k=1)", **paths)
        arrays = record_of(w=initial)
        result = train(strategy, grid=grid, arrays=arrays, num_rounds=num_rounds)
        return result.arrays["w"].numpy()

    first = run(1, 1.0, checkpoint=tmp_path / "run.ckpt")
    second = run(2, 0.7, resume=tmp_path / "run.ckpt")
    np.testing.assert_allclose(second - first, [0, 1, 0, 0], atol=1e-4)
