"""Running statistics bypass a server optimizer, but not an app's own aggregation."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM, FedMedian

from fl_lowrank.strategies import Compressed, DiLoCo
from tests.support.small_runs import app_of, record_of, train

MEAN, COUNT = "bn.running_mean", "bn.num_batches_tracked"
START = {"w": np.ones(3, "f4"), MEAN: np.array([1e3, 0.3], "f4"), COUNT: np.array(0)}
TRAINED = {"w": np.zeros(3, "f4"), MEAN: np.array([0.1, 0.7], "f4"), COUNT: np.array(7)}


class Changing(FedAvg):
    """Applies a function to some arrays of the mean."""

    def __init__(self, change, names):
        super().__init__(fraction_evaluate=0.0)
        self.change, self.names = change, names

    def aggregate_train(self, server_round, replies):
        record, metrics = super().aggregate_train(server_round, replies)
        arrays = {name: array.numpy() for name, array in record.items()}
        changed = {name: self.change(arrays[name]) for name in self.names}
        return record_of(**arrays | changed), metrics


def run(inner, *, linear=True):
    result = train(
        Compressed(inner, "identity()", downlink=False, linear=linear),
        app_of(lambda arrays, partition: TRAINED),
        num_rounds=1,
        num_nodes=2,
        arrays=record_of(**START),
    )
    return {name: array.numpy() for name, array in result.arrays.items()}


@pytest.mark.parametrize("linear", [None, True])
def test_noise_on_statistics_stays(linear):
    arrays = run(Changing(lambda x: x + 100, START), linear=linear)
    for name, trained in TRAINED.items():
        np.testing.assert_allclose(arrays[name], trained + 100)


@pytest.mark.parametrize("cls", [FedAdam, FedAvgM, FedMedian, DiLoCo])
def test_built_in_strategies_return_the_mean_of_statistics(cls):
    arrays = run(cls(fraction_evaluate=0.0))
    np.testing.assert_array_equal(arrays[MEAN], TRAINED[MEAN])
    assert arrays[COUNT] == TRAINED[COUNT]
