"""Checks the declared guarantees on a real client update.

The update is one local epoch of a small CNN on scikit-learn's digits. It has typical
tensors: a kernel, a wide low-rank matrix, and a bias.
"""

import functools

import pytest
from torch import Tensor

from benchmarks.tasks.updates import local_update
from fl_lowrank.tools import checks
from fl_lowrank.types import Compressor
from simulations.data import load_dataset
from tests.support.instances import INSTANCES

#: Only this many rows of the large matrix are used, since checks take 200 draws.
NUM_ROWS = 4


@functools.cache
def update() -> dict[str, Tensor]:
    found = local_update(
        "digits-cnn", load_dataset("digits", 400), lr=0.1, batch_size=16
    )
    return {
        "kernel": found["2.weight"],
        "rows": found["6.weight"][:NUM_ROWS].clone(),
        "bias": found["6.bias"],
    }


#: One compressor of each family; `test_contract` checks the guarantees of all.
NAMES = {
    "topk(fraction=0.1) >> natural()",
    "randk(fraction=0.25) >> natural_stochastic()",
    "ecsq(nmse=0.1)",
    "eden_contractive()",
    "powersgd(rank=2)",
    "sketch(fraction=0.1)",
}
CASES = [compressor for compressor in INSTANCES if str(compressor) in NAMES]


@pytest.mark.parametrize("compressor", CASES, ids=str)
def test_the_guarantee_holds_on_a_real_update(compressor: Compressor) -> None:
    for name, value in update().items():
        checks.check_guarantee_on(compressor, value, name)
