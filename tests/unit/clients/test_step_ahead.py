"""A client trains from the received model plus a fraction of its residual."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed
from tests.support.small_runs import app_of, record_of, train


@pytest.mark.parametrize(
    ("feedback", "expected"),
    [
        ("ef(ahead=0)", [18, -20, 30, -40]),
        ("ef", [18, -18, 29, -39.5]),
        ("ef(ahead=1)", [18, -16, 28, -39]),
    ],
)
def test_training_starts_ahead_by_a_part_of_the_residual(feedback, expected):
    """Round 1 delivers the update's first entry, and the others are the residual."""
    starts = []

    def step(arrays, client):
        starts.append(arrays["w"])
        return {"w": arrays["w"] + np.float32([8, 4, -2, 1])}

    strategy = Compressed(FedAvg(fraction_evaluate=0.0), "*: topk(k=1)", feedback)
    app = app_of(step, n=lambda client: 5 + client)
    initial = record_of(w=np.float32([10, -20, 30, -40]))
    train(strategy, app, num_rounds=2, num_nodes=2, arrays=initial)
    np.testing.assert_allclose(starts[2:], [expected, expected], rtol=1e-6)
