"""The dataset class, and the location of the data folder."""

import hashlib
import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

DATA_VARIABLE = "FL_LOWRANK_DATA"
# Splits and subsets are part of a dataset, so they do not depend on a run's seed.
SPLIT_SEED = 2010


@dataclass(frozen=True)
class Preparation:
    """How a raw sample becomes the model's input, as config.json states it.

    With `moves_channels`, the last axis moves to the front. Values are divided by
    `divisor`, and standardized with the `mean` and `std` of each channel.
    """

    moves_channels: bool = False
    divisor: float = 1
    mean: tuple[float, ...] = (0.0,)
    std: tuple[float, ...] = (1.0,)


@dataclass(frozen=True)
class Dataset:
    """Training and test samples, with float32 features and int64 labels from 0.

    In a text dataset the features are int64 too, and each character has a label.
    `owners` holds the ID of the person to whom each training sample belongs, if the
    dataset has that information. `description` says how a custom dataset was read.
    `class_names` and `preparation` describe a built-in dataset.
    """

    train_x: Tensor  # (n, *sample shape)
    train_y: Tensor  # (n,), or (n, length) for text
    test_x: Tensor
    test_y: Tensor
    num_classes: int
    owners: Tensor | None = None  # (n,)
    description: str = ""
    class_names: tuple[str, ...] = ()
    preparation: Preparation | None = None

    @property
    def sample_shape(self) -> tuple[int, ...]:
        """Shape of one sample."""
        return tuple(self.train_x.shape[1:])

    def to_form(self, x: Tensor, form: str) -> Tensor:
        """Return some of the samples in a form; built-in samples have only one."""
        return x

    def describe_preparation(self, form: str) -> Preparation:
        """Say how a raw sample gets a form."""
        return self.preparation or Preparation()

    def iterate_converted(self, x: Tensor) -> Iterator[Tensor]:
        """Yield samples in the converted form, without a copy of all at once."""
        yield x

    def compute_hash(self) -> str:
        """Return the SHA-256 of the converted samples, the labels and the owners."""
        digest = hashlib.sha256()
        for x in self.train_x, self.train_y, self.test_x, self.test_y, self.owners:
            if x is None:
                continue
            has_samples = x is self.train_x or x is self.test_x
            chunks = self.iterate_converted(x) if has_samples else [x]
            for index, chunk in enumerate(chunks):
                if index == 0:
                    digest.update(repr((len(x), *chunk.shape[1:])).encode())
                digest.update(chunk.contiguous().numpy().data)
        return digest.hexdigest()

    def limited(self, train_samples: int) -> Dataset:
        """Return the dataset with a fixed random subset of its training samples.

        If `train_samples` is 0 or exceeds the available number, all samples are kept.
        """
        if not 0 < train_samples < len(self.train_y):
            return self
        order = np.random.default_rng(SPLIT_SEED).permutation(len(self.train_y))
        kept = torch.from_numpy(np.sort(order[:train_samples]))
        return replace(
            self,
            train_x=self.train_x[kept],
            train_y=self.train_y[kept],
            owners=None if self.owners is None else self.owners[kept],
        )


def data_folder() -> Path | None:
    """Return the absolute path in ``FL_LOWRANK_DATA``, or None if it is not set."""
    named = os.environ.get(DATA_VARIABLE, "")
    return Path(named).expanduser().resolve() if named else None
