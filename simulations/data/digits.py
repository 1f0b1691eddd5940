"""Handwritten digits, 1,797 grey images of 8 x 8, shipped inside scikit-learn.

References
----------
E. Alpaydin, C. Kaynak, "Optical Recognition of Handwritten Digits", UCI Machine
Learning Repository, 1998.
"""

import numpy as np
import torch

from .dataset import SPLIT_SEED, Dataset, Preparation

_TEST_SHARE = 0.2
_LARGEST_PIXEL = 16.0


def load_digits() -> Dataset:
    """Load 1,437 training and 360 test images of shape (1, 8, 8).

    The split is stratified by class.
    """
    # Imported here, because the other datasets do not need it.
    from sklearn import datasets, model_selection

    bunch = datasets.load_digits()
    train_x, test_x, train_y, test_y = (
        torch.from_numpy(part)
        for part in model_selection.train_test_split(
            (bunch.images[:, None] / _LARGEST_PIXEL).astype(np.float32),
            bunch.target.astype(np.int64),
            test_size=_TEST_SHARE,
            random_state=SPLIT_SEED,
            stratify=bunch.target,
        )
    )
    preparation = Preparation(divisor=_LARGEST_PIXEL)
    return Dataset(
        train_x, train_y, test_x, test_y, num_classes=10, preparation=preparation
    )
