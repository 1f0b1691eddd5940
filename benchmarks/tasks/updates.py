"""Input tensors for the benchmarks: synthetic ones, and real client updates."""

import functools
from typing import TYPE_CHECKING

import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.model.exact_arrays import is_exact

if TYPE_CHECKING:
    from simulations.data import Dataset

#: Size targets are entropies; real messages may be 2% larger.
PACKING = 1.02


def gaussian(d: int) -> Tensor:
    """Draw standard normal numbers."""
    return fll.rng.stream(0, "gaussian").normal(d)


def layer(width: int, rank: int = 8) -> Tensor:
    """Draw a synthetic update of a transformer layer: low rank, plus noise of 0.1."""
    rng = fll.rng.stream(0, "layer")
    left, right = rng.child("left"), rng.child("right")
    low = left.normal(4 * width, rank) @ right.normal(rank, width)
    return low + 0.1 * rng.normal(4 * width, width)


def falling(width: int, power: float) -> Tensor:
    """Draw a layer whose i-th singular value is roughly proportional to i ** -power."""
    rng = fll.rng.stream(0, "falling")
    left = rng.child("left").normal(4 * width, width)
    right: Tensor = torch.linalg.qr(rng.child("right").normal(width, width)).Q
    return (left / torch.arange(1, width + 1) ** power) @ right


def student(d: int, degrees: int = 3) -> Tensor:
    """Draw numbers with Student's t distribution, whose tails are heavy."""
    rng = fll.rng.stream(0, "student")
    squares = torch.zeros(d)
    for i in range(degrees):
        squares += rng.child(i).normal(d).square()
    return rng.normal(d) / (squares / degrees).sqrt()


def local_update(
    name: str, data: Dataset, *, lr: float, batch_size: int, seed: int = 0
) -> dict[str, Tensor]:
    """Train a new model for one epoch, and return the change of its parameters.

    Arrays that are sent losslessly, such as BatchNorm running statistics, are omitted.
    `seed` determines the initial weights and the batches.
    """
    # Imported here, because the synthetic tensors do not need the simulations'
    # packages.
    from simulations.local.training import SGD, train_locally
    from simulations.models import build_model

    model = build_model(name, data.sample_shape, data.num_classes, seed)
    before = {key: value.clone() for key, value in model.state_dict().items()}
    train_locally(
        model,
        SGD(model, lr),
        data.train_x,
        data.train_y,
        batch_size=batch_size,
        seed=seed,
    )
    return {
        key: after - before[key]
        for key, after in model.state_dict().items()
        if not is_exact(key, after.dtype)
    }


@functools.cache
def real_update(model: str = "digits-cnn") -> dict[str, Tensor]:
    """Train a model for one epoch on scikit-learn's digits; see `local_update`.

    The result is shared by all callers: do not write into its tensors.
    """
    from simulations.data import load_dataset

    return local_update(model, load_dataset("digits"), lr=0.1, batch_size=16)


def flattened(update: dict[str, Tensor]) -> Tensor:
    """Concatenate the tensors of an update into one vector."""
    return torch.cat([tensor.reshape(-1) for tensor in update.values()])
