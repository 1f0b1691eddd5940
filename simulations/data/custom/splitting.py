"""Split a single set into a training set and a test set."""

import numpy as np

from ...errors import SimulationError
from ..dataset import SPLIT_SEED
from .raw import Array

SPLIT_NOTE = "no test set, so each class is split 80 to 20, with a fixed seed"
_TEST_FRACTION = 0.2


def choose_test_samples(labels: Array, set_name: str) -> Array:
    """Mark a fifth of each class, and at least one of two or more samples."""
    rng = np.random.default_rng(SPLIT_SEED)
    _, counts = np.unique(labels, return_counts=True)
    is_test = np.zeros(len(labels), bool)
    for members in np.split(labels.argsort(kind="stable"), counts.cumsum()[:-1]):
        if len(members) > 1:
            num_test = max(round(_TEST_FRACTION * len(members)), 1)
            is_test[rng.permutation(members)[:num_test]] = True
    if not is_test.any():
        raise SimulationError(
            f"expected classes with several samples in the {set_name}, found a "
            "different label for each sample."
        )
    return is_test
