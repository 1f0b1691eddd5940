"""Check whether a wrapper passes on the labels of the datasets that it wraps.

Only then do their class names apply to the wrapper's labels.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from inspect import getattr_static
from typing import Any

from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, Subset

from fl_lowrank.initial_model import restore_generators

from ...errors import SimulationError
from .rows import is_label_key, iterate_pairs, to_array

LABEL_REMEDY = (
    "return a list of pairs (sample, label), or give your class its own class_to_idx"
)
#: About this many rows are compared, since each of them is loaded a second time.
_NUM_COMPARED = 1000


class UnclearLabelsError(SimulationError):
    """A wrapper may or may not change the labels of its dataset."""


def list_wrapped(dataset: Any) -> list[Any]:
    """Return the datasets in a loader, a subset, or a class that adds a transform."""
    if isinstance(dataset, ConcatDataset):
        return dataset.datasets
    attributes = getattr(dataset, "__dict__", {})
    return [
        value
        for name, value in attributes.items()
        if value is not dataset and (name == "dataset" or isinstance(value, Dataset))
    ]


def read_label(value: object) -> Any:
    """Return a label or a one-hot row as a number or text."""
    label = to_array(value)
    return (label.argmax() if label.size > 1 else label).item()


def keeps_labels(wrapper: Any, wrapped: Sequence[Any]) -> bool:
    """Return whether a wrapper's rows have the labels of the rows that they come from.

    Raises `UnclearLabelsError` if that cannot be observed, unless the wrapper itself
    has declared the classes.
    """
    is_same = _compare_labels(wrapper, wrapped)
    if is_same is not None:
        return is_same
    if getattr_static(wrapper, "class_to_idx", None) is not None:
        return True
    raise UnclearLabelsError(
        f"cannot tell whether {type(wrapper).__name__} changes the labels of its "
        f"{type(wrapped[0]).__name__}, which names the classes; {LABEL_REMEDY}."
    )


@restore_generators()  # a transform may draw random numbers
def _compare_labels(wrapper: Any, wrapped: Sequence[Any]) -> bool | None:
    read_row = getattr(type(wrapper), "__getitem__", None)
    if isinstance(wrapper, DataLoader) or read_row in (
        Subset.__getitem__,
        ConcatDataset.__getitem__,
    ):
        return True
    if (
        not read_row
        or isinstance(wrapper, IterableDataset)
        or not hasattr(wrapper, "__len__")
    ):
        return None
    indices = range(0, len(wrapper), max(len(wrapper) // _NUM_COMPARED, 1))
    pairs = iterate_pairs("dataset", Subset(wrapper, indices))
    with _record_labels(wrapper, wrapped) as sources:
        for index, (_, value) in zip(indices, pairs, strict=True):
            label = read_label(value)
            if not sources:  # the wrapper reads the files or arrays itself
                is_aligned = list(map(len, wrapped)) == [len(wrapper)]
                if not is_aligned or label not in _list_labels(wrapped[0][index]):
                    return None
            elif label not in sources:
                return False
            sources.clear()
    return True


def _list_labels(row: Any) -> list[Any]:
    if isinstance(row, Mapping):
        return [read_label(row[key]) for key in row if is_label_key(key)]
    return [read_label(row[1])]


class _Recorder:
    """Stands in for a dataset, and notes the label of each row that is read."""

    def __init__(self, dataset: Any, labels: list[Any]) -> None:
        self._dataset, self._labels = dataset, labels

    def __getattr__(self, name: str) -> Any:
        return getattr(self._dataset, name)

    def __len__(self) -> int:
        return len(self._dataset)

    def __getitem__(self, index: Any) -> Any:
        row = self._dataset[index]
        if not isinstance(index, str):  # which selects a column
            self._labels += _list_labels(row)
        return row


@contextmanager
def _record_labels(wrapper: Any, wrapped: Sequence[Any]) -> Iterator[list[Any]]:
    """Yield a list that receives the labels that a wrapper reads from its datasets."""
    labels: list[Any] = []
    attributes = vars(wrapper)
    originals = {k: v for k, v in attributes.items() if any(v is x for x in wrapped)}
    attributes.update({k: _Recorder(v, labels) for k, v in originals.items()})
    try:
        yield labels
    finally:
        attributes.update(originals)
