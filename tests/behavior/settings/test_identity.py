"""With ``identity()``, `Compressed` matches the plain strategy up to rounding."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdam, FedAvg

from fl_lowrank.strategies import Compressed
from tests.support.batchnorm import batchnorm_app, batchnorm_arrays
from tests.support.small_runs import train


def test_statistics_are_averaged_and_not_optimized() -> None:
    one_round = {"num_rounds": 1, "arrays": batchnorm_arrays()}
    plain = train(FedAvg(), batchnorm_app(), **one_round)
    compressed = train(
        Compressed(FedAdam(), "identity()", seed=0), batchnorm_app(), **one_round
    )
    for name in ("1.running_mean", "1.running_var"):
        found, expected = (r.arrays[name].numpy() for r in (compressed, plain))
        np.testing.assert_allclose(found, expected, rtol=1e-6, atol=1e-7)


def test_batch_counters_equal_those_that_plain_clients_load() -> None:
    plain, compressed = (
        train(strategy, batchnorm_app(), arrays=batchnorm_arrays())
        for strategy in (FedAvg(), Compressed(FedAvg(), "identity()", seed=0))
    )
    name = "1.num_batches_tracked"
    assert compressed.arrays[name].dtype == plain.arrays[name].dtype == "float64"
    found, expected = (float(r.arrays[name].numpy()) for r in (compressed, plain))
    assert found == pytest.approx(expected, rel=1e-12)
    assert int(found) == int(expected) > 0  # torch drops the fraction
