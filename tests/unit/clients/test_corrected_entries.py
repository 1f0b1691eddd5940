"""An entry that a correction sends exactly has neither a residual nor an error."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed
from tests.support.random_arrays import noise
from tests.support.small_runs import app_of, record_of, train

NUM_WEIGHTS, NUM_VARIANCES = 4000, 100
#: Weights and variances in one vector. The weights alternate in sign, so that none of
#: them can be taken for a variance.
WEIGHTS = (1.0 + abs(noise(0, (NUM_WEIGHTS,)))) * np.resize([1, -1], NUM_WEIGHTS)
MODEL = np.append(WEIGHTS, np.full(NUM_VARIANCES, 0.001)).astype(np.float32)
WEIGHT_UPDATE = 0.01 * noise(1, (NUM_WEIGHTS,))


def compute_update(model):
    """Halve the variances, which the magnitude of `sign` would make negative."""
    return np.append(WEIGHT_UPDATE, -0.5 * model[NUM_WEIGHTS:])


def run(feedback):
    """Return the global model before and after each of three rounds, and the ledger."""
    inner = FedAvg(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1)
    strategy = Compressed(inner, "sign()", feedback=feedback, downlink=None, seed=0)
    models = []
    train(
        strategy,
        app_of(lambda arrays, _: {"w": arrays["w"] + compute_update(arrays["w"])}),
        num_nodes=1,
        num_rounds=3,
        arrays=record_of(w=MODEL),
        evaluate_fn=lambda _, arrays: models.append(arrays["w"].numpy()),
    )
    return models, strategy.ledger


def test_only_the_uncorrected_entries_keep_their_residual():
    models, _ = run("ef")
    expected, residual = MODEL, 0.0
    for model in models[1:]:
        x = compute_update(expected) + residual
        decoded = np.sign(x) * abs(x).mean()
        decoded[NUM_WEIGHTS:] = x[NUM_WEIGHTS:]
        expected, residual = expected + decoded, x - decoded
        np.testing.assert_allclose(model, expected, rtol=1e-4)


@pytest.mark.parametrize("feedback", ["ef", "plain"])
def test_the_nmse_counts_only_the_uncorrected_entries(feedback):
    _, ledger = run(feedback)
    x = compute_update(MODEL)
    error = (x - np.sign(x) * abs(x).mean())[:NUM_WEIGHTS]
    expected = np.square(error).sum() / np.square(x).sum()
    assert ledger.round(1)["nmse"] == pytest.approx(expected, rel=1e-3)
