"""Read the PyTorch datasets that the user's function has returned."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Sized
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from ...errors import SimulationError
from .raw import Array, RamBudget, Split


def read_datasets(returned: object) -> tuple[Split, Split, Array | None]:
    """Return the training set, the test set, and the owners if there are any."""
    if not isinstance(returned, tuple | list) or len(returned) not in (2, 3):
        raise SimulationError(
            "expected the function to return (training set, test set) or (training "
            f"set, test set, owners), found {_describe(returned)}."
        )
    train, test, owners = (*returned, None)[:3]
    _check_class_numbers(train, test)
    budget = RamBudget()
    return (
        _read_split("training set", train, budget),
        _read_split("test set", test, budget),
        None if owners is None else _stack_ids("owners", owners),
    )


def _check_class_numbers(train: object, test: object) -> None:
    """Reject two `ImageFolder` in which a number stands for different classes."""
    numbers = getattr(train, "class_to_idx", None)
    for name, number in getattr(test, "class_to_idx", {}).items():
        if numbers and numbers.get(name) != number:
            raise SimulationError(
                f"class {name!r} has the label {number} in the test set, but "
                f"{numbers.get(name, 'none')} in the training set; give both the same "
                "class folders."
            )


def _read_split(name: str, dataset: Any, budget: RamBudget) -> Split:
    pairs = _iterate_pairs(name, dataset)
    first_pair = next(pairs, None)
    if first_pair is None:
        raise SimulationError(f"expected samples in the {name}, found none.")
    first = _to_array(first_pair[0])
    if first.dtype.kind not in "buif":
        raise SimulationError(
            f"expected each sample of the {name} to be a tensor, array or image of "
            f"real numbers, found {_describe(first_pair[0])}."
        )
    is_uint8 = first.dtype == np.uint8
    dtype = np.dtype(np.uint8 if is_uint8 else np.float32)
    num_reserved = len(dataset) if isinstance(dataset, Sized) else 0
    budget.reserve(num_reserved * first.size, dtype.itemsize)
    # One growing buffer, since stacking a list of samples takes twice the RAM.
    buffer, labels = bytearray(), []
    for index, (sample, label) in enumerate(itertools.chain([first_pair], pairs)):
        array = _to_array(sample)
        if array.shape != first.shape or (array.dtype == np.uint8) != is_uint8:
            raise SimulationError(
                f"expected all samples of the {name} to be {first.dtype} of shape "
                f"{first.shape}, found {array.dtype} of shape {array.shape} at index "
                f"{index}; resize and convert them in the dataset's transform."
            )
        if index >= num_reserved:
            budget.reserve(first.size, dtype.itemsize)
        buffer += array.astype(dtype, copy=False).tobytes()
        labels.append(_to_array(label).tolist())
    samples = np.frombuffer(buffer, dtype).reshape(len(labels), *first.shape)
    has_tensors = isinstance(first_pair[0], Tensor)
    return Split(
        name, samples, _stack_ids(f"labels of the {name}", labels), has_tensors
    )


def _iterate_pairs(name: str, dataset: Any) -> Iterator[tuple[Any, Any]]:
    if isinstance(dataset, DataLoader):
        raise SimulationError(
            f"expected the {name} as a dataset, found a DataLoader; return its dataset."
        )
    items = dataset
    # A dataset with an index need not raise IndexError at its end.
    if hasattr(dataset, "__getitem__") and not isinstance(dataset, IterableDataset):
        items = (dataset[index] for index in range(len(dataset)))
    for item in items:
        if not isinstance(item, tuple | list) or len(item) != 2:
            raise SimulationError(
                f"expected each item of the {name} to be a pair (sample, label), found "
                f"{_describe(item)}; return a TensorDataset(x, y) or a list of pairs."
            )
        yield item[0], item[1]


def _stack_ids(what: str, values: Iterable[object]) -> Array:
    """Stack labels or owners. Among text, NumPy would turn a NaN into "nan"."""
    arrays = [_to_array(value) for value in values]
    kinds = [(array.shape, array.dtype.kind in "SU") for array in arrays]
    for index, kind in enumerate(kinds):
        if kind != kinds[0]:
            raise SimulationError(
                f"expected the {what} to be all text or all numbers, of one shape, "
                f"found {arrays[0]} at index 0 and {arrays[index]} at index {index}."
            )
    return np.array(arrays)


def _to_array(value: object) -> Array:
    if not isinstance(value, Tensor):
        return np.asarray(value)
    if value.dtype == torch.bfloat16:  # which NumPy lacks
        value = value.float()
    return value.detach().cpu().numpy()


def _describe(value: object) -> str:
    length = f" of length {len(value)}" if isinstance(value, tuple | list) else ""
    return f"type {type(value).__name__}{length}"
