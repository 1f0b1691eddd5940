"""Read the PyTorch datasets that the user's function has returned."""

import itertools
from collections.abc import Iterable, Mapping, Sized
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from ...errors import SimulationError
from .class_names import read_class_names, read_optional_names
from .raw import TEST_NAMES, TRAIN_NAMES, Array, RamBudget, Role, Split
from .rows import describe_type, iterate_pairs, to_array, unwrap_loader


def read_datasets(
    returned: object, role: Role, notes: list[str]
) -> tuple[Split, Split, Array | None, dict[Any, str]]:
    """Return the training set, the test set, any owners, and the names of labels."""
    train, test, owners = _unpack(returned, notes)
    if role is Role.SITE:
        test = None
    given = {"training set": train, "test set": test}
    sets = {name: dataset for name, dataset in given.items() if dataset is not None}
    if len(sets) < (2 if role is Role.PARTITIONED else 1):
        raise SimulationError(
            "expected the function to return (training set, test set), (training set, "
            "test set, owners) or a mapping with 'train' and 'test', found "
            f"{describe_type(returned)}; make each set a dataset, such as "
            "TensorDataset(x, y), and divide a single one with random_split."
        )
    ids = None if owners is None or role is Role.SITE else _read_owners(owners)
    # Sites with their own files need the names to agree on their labels.
    read_names = read_optional_names if role is Role.PARTITIONED else read_class_names
    names, budget = read_names(sets), RamBudget()
    splits = [_read_split(name, x, budget, notes) for name, x in sets.items()]
    return splits[0], splits[-1], ids, names


def _unpack(returned: object, notes: list[str]) -> tuple[Any, ...]:
    """Return the training set, the test set and the owners; None if missing."""
    if isinstance(returned, Mapping):
        keys = [
            next((name for name in names if name in returned), None)
            for names in (TRAIN_NAMES, TEST_NAMES, ("owners",))
        ]
        if keys[1] and "test" not in keys[1]:
            notes.append(f"{keys[1]} serves as the test set")
        if ignored := [str(key) for key in returned if key not in keys]:
            notes.append(f"ignored {', '.join(ignored)}")
        return tuple(returned[key] if key else None for key in keys)
    if isinstance(returned, tuple | list) and len(returned) <= 3:
        return (*returned, None, None, None)[:3]
    return returned, None, None


def _read_owners(owners: Any) -> Array:
    values = []
    is_iterable = isinstance(owners, Iterable) or hasattr(owners, "__getitem__")
    for value in owners if is_iterable else ():
        is_pair = isinstance(value, tuple | list) and len(value) > 1
        if is_pair or isinstance(value, Mapping):
            break
        values.append(value)
    if not values:
        raise SimulationError(
            "expected the third value to be the owner of each training sample, as a "
            f"number or text, found {describe_type(owners)}; return only the training "
            "set and the test set, without a validation set."
        )
    return _stack_ids("owners", values)


def _read_split(name: str, dataset: Any, budget: RamBudget, notes: list[str]) -> Split:
    is_loader = isinstance(dataset, DataLoader)
    if is_loader:
        dataset = unwrap_loader(name, dataset, notes)
    pairs = iterate_pairs(name, dataset)
    first_pair = next(pairs, None)
    if first_pair is None:
        raise SimulationError(f"expected samples in the {name}, found none.")
    first = _read_sample(name, first_pair[0])
    dtype, is_uint8 = first.dtype, first.dtype == np.uint8
    num_reserved = len(dataset) if isinstance(dataset, Sized) else 0
    budget.reserve(num_reserved * first.size, dtype)
    # One growing buffer, since stacking a list of samples takes twice the RAM.
    buffer, labels = bytearray(), []
    for index, (sample, label) in enumerate(itertools.chain([first_pair], pairs)):
        array = _read_sample(name, sample)
        if array.shape != first.shape or (array.dtype == np.uint8) != is_uint8:
            raise SimulationError(
                f"expected all samples of the {name} to be {first.dtype} of shape "
                f"{first.shape}, found {array.dtype} of shape {array.shape} at index "
                f"{index}; resize, pad or convert them in the dataset's transform."
            )
        if index >= num_reserved:
            budget.reserve(first.size, dtype)
        if (wider := np.promote_types(dtype, array.dtype)) != dtype:
            buffer = bytearray(np.frombuffer(buffer, dtype).astype(wider).data)
            dtype = wider
        buffer += array.astype(dtype, copy=False).tobytes()
        labels.append(to_array(label).tolist())
    is_tensor = isinstance(first_pair[0], Tensor)
    return Split(
        name,
        np.frombuffer(buffer, dtype).reshape(len(labels), *first.shape),
        _stack_ids(f"labels of the {name}", labels),
        # A loader turns arrays into tensors.
        has_tensors=is_tensor or (is_loader and isinstance(first_pair[0], np.ndarray)),
        is_bfloat16=is_tensor and first_pair[0].dtype == torch.bfloat16,
    )


def _read_sample(name: str, sample: object) -> Array:
    with suppress(ValueError):  # several inputs of different shapes
        if (array := to_array(sample)).dtype.kind in "buif":
            return array
    remedy = "load, tokenize or join the inputs in the dataset"
    if hasattr(sample, "dtype"):
        remedy = "encode any text as numbers, and convert with astype('float32')"
    raise SimulationError(
        f"expected each sample of the {name} to be one tensor, array or image of real "
        f"numbers, found {describe_type(sample)}; {remedy}."
    )


def _stack_ids(what: str, values: Iterable[object]) -> Array:
    """Stack labels or owners. Among text, NumPy would turn a NaN into "nan"."""
    arrays = [to_array(value) for value in values]
    kinds = [(array.shape, array.dtype.kind in "SU") for array in arrays]
    for index, kind in enumerate(kinds):
        if kind != kinds[0]:
            raise SimulationError(
                f"expected the {what} to be all text or all numbers, of one shape, "
                f"found {arrays[0]} at index 0 and {arrays[index]} at index {index}."
            )
    return np.array(arrays)
