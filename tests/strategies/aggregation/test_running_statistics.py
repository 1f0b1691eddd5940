"""The mean replaces running statistics, with a warning if an app has changed them."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM, FedMedian

from fl_lowrank.strategies import Compressed, DiLoCo
from tests.support.small_runs import app_of, logged, record_of, train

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


def run(inner, num_rounds=1, *, linear=True):
    """Return the final arrays, and the warnings about replaced statistics."""
    with logged() as lines:
        result = train(
            Compressed(inner, "identity()", downlink=False, linear=linear),
            app_of(lambda arrays, partition: TRAINED),
            num_rounds=num_rounds,
            num_nodes=2,
            arrays=record_of(**START),
        )
    arrays = {name: array.numpy() for name, array in result.arrays.items()}
    return arrays, [line for line in lines if "replaced them" in line]


def test_noise_on_statistics_is_replaced_with_one_warning():
    arrays, (warning,) = run(Changing(lambda x: x + 100, START), num_rounds=2)
    assert f"{MEAN!r}, {COUNT!r}." in warning
    assert "privacy noise, omit linear=True" in warning
    np.testing.assert_array_equal(arrays["w"], 100.0)
    np.testing.assert_array_equal(arrays[MEAN], TRAINED[MEAN])


def test_noise_stays_without_the_argument():
    arrays, warnings = run(Changing(lambda x: x + 100, START), linear=None)
    np.testing.assert_allclose(arrays[MEAN], TRAINED[MEAN] + 100)
    assert not warnings


@pytest.mark.parametrize(
    ("name", "change", "warns"),
    [
        pytest.param(MEAN, lambda x: x + 1e-3, True, id="small-noise"),
        pytest.param(MEAN, lambda x: x * np.nan, True, id="nan"),
        pytest.param(MEAN, lambda x: np.append(x, x), True, id="longer"),
        pytest.param(COUNT, lambda x: x + 2, True, id="counter"),
        pytest.param("w", lambda x: x + 100, False, id="weights"),
        pytest.param(MEAN, lambda x: x.astype("f2"), False, id="float16"),
        pytest.param(MEAN, lambda x: x - START[MEAN] + START[MEAN], False, id="delta"),
        pytest.param(COUNT, lambda x: (x - 1e-9).astype(int), False, id="truncated"),
    ],
)
@pytest.mark.quick_cases("small-noise", "delta", "truncated")
def test_only_a_change_beyond_rounding_warns(name, change, warns):
    arrays, warnings = run(Changing(change, [name]))
    assert len(warnings) == warns
    np.testing.assert_array_equal(arrays[MEAN], TRAINED[MEAN])
    assert arrays[COUNT] == TRAINED[COUNT]


@pytest.mark.parametrize("cls", [FedAdam, FedAvgM, FedMedian, DiLoCo])
@pytest.mark.quick_cases("FedAdam", "DiLoCo")
def test_built_in_strategies_do_not_warn(cls):
    arrays, warnings = run(cls(fraction_evaluate=0.0))
    np.testing.assert_array_equal(arrays[MEAN], TRAINED[MEAN])
    assert not warnings
