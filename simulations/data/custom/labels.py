"""Number the classes and the owners from 0."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ...errors import SimulationError
from .raw import Array, Role, Split

_MAX_NAMED = 10


@dataclass(frozen=True)
class Classes:
    """The classes of a dataset, in the order of their numbers.

    `labels` are the user's labels, as text. `names` are those of ``class_to_idx``, if
    the dataset has any. `label_width` is the length of a one-hot row, and otherwise 1.
    """

    labels: tuple[str, ...]
    names: tuple[str, ...] = ()
    label_width: int = 1

    def describe(self) -> str:
        """Return the number of classes, and the first of their names."""
        return f"{len(self.labels)} classes ({_list_first(self.names or self.labels)})"

    def match(self, server: Classes) -> list[int]:
        """Return the server's number for each class, or raise `SimulationError`."""
        if not self.names and 1 < self.label_width < len(server.labels):
            raise SimulationError(
                f"expected one-hot labels for the server's {len(server.labels)} "
                f"classes, found {self.label_width} columns; use integers or text."
            )
        own, known = self.names or self.labels, server.names or server.labels
        # If only one side has names, labels must do, unless a missing folder may have
        # shifted those of this side.
        is_complete = not server.names and self.labels == server.labels
        if set(own).isdisjoint(known) and (not self.names or is_complete):
            own, known = self.labels, server.labels
        numbers = {label: number for number, label in enumerate(known)}
        if unknown := [label for label in own if label not in numbers]:
            raise SimulationError(
                f"expected the server's classes ({_format_classes(np.array(known))}), "
                f"found {_format_classes(np.array(unknown))}; correct these labels, or "
                "add samples with them to the server's dataset. If your code has "
                "already given them the server's labels, return a list of pairs "
                "(sample, label), which has no class names."
            )
        return [numbers[label] for label in own]


def convert_labels(
    train: Split, test: Split, names: Mapping[Any, str], role: Role, notes: list[str]
) -> tuple[Tensor, Tensor, Classes]:
    """Return the training and test labels and the classes; note changes.

    Both sets are numbered together, in sorted order, because either may lack a class.
    """
    train_y, test_y = read_labels(train), read_labels(test)
    widths = train.labels[0].size, test.labels[0].size
    if min(widths) > 1 and widths[0] != widths[1]:
        raise SimulationError(
            f"expected one-hot labels of one width, found {widths[0]} in the training "
            f"set and {widths[1]} in the test set; encode both sets together."
        )
    trained, tested = set(train_y.tolist()), set(test_y.tolist())
    if len(trained) < 2 and role is not Role.SITE:
        raise SimulationError(
            f"expected at least two classes in the {train.name}, found only the label "
            f"{_format_classes(train_y)}."
        )
    if trained.isdisjoint(tested):
        raise SimulationError(
            f"expected the training set's labels ({_format_classes(train_y)}) in the "
            f"test set, found {_format_classes(test_y)}; label both in the same way."
        )
    classes, numbers = np.unique(np.concatenate([train_y, test_y]), return_inverse=True)
    if train.labels.ndim > 1:
        form = "one-hot rows" if widths[0] > 1 else "a column"
        notes.append(f"labels read from {form}")
    if classes.tolist() != list(range(len(classes))):
        notes.append("labels numbered from 0")
    if unseen := list(tested - trained):
        notes.append(f"no training sample has {_format_classes(np.array(unseen))}")
    y = torch.from_numpy(numbers.astype(np.int64))
    labels = classes.tolist()
    named = tuple(names[x] for x in labels) if names.keys() >= set(labels) else ()
    found = Classes(tuple(map(str, labels)), named, widths[0])
    return y[: len(train_y)], y[len(train_y) :], found


def convert_owners(owners: Array, num_samples: int, notes: list[str]) -> Tensor:
    """Return the number of each training sample's owner, and note how many exist."""
    if owners.shape not in ((num_samples,), (num_samples, 1)):
        raise SimulationError(
            f"unequal lengths: expected an owner for each of {num_samples} training "
            f"samples, found owners of shape {owners.shape}."
        )
    _check_values("owners", owners)
    names, numbers = np.unique(owners.ravel(), return_inverse=True)
    sizes = np.bincount(numbers)
    notes.append(
        f"{len(names):,} owners with {sizes.min():,} to {sizes.max():,} samples"
    )
    return torch.from_numpy(numbers.astype(np.int64))


def read_labels(split: Split) -> Array:
    """Return one integer or string for each sample."""
    y, what = split.labels, f"labels of the {split.name}"
    _check_values(what, y)
    if y.size != len(y):
        if not _is_one_hot(y):
            raise SimulationError(
                f"expected the {what} to be one class per sample, found shape "
                f"{y.shape} with rows that are not one-hot; for multi-label or other "
                "tasks, use `fl-lowrank compare` on your own app."
            )
        return y.argmax(axis=1)
    y = y.ravel()
    if y.dtype.kind == "S":
        return np.char.decode(y, "utf-8", "backslashreplace")
    if y.dtype.kind == "f" and len(fractions := y[y != y.round()]):
        raise SimulationError(
            f"expected the {what} to be classes, as integers or text, found "
            f"{fractions[0]:g}; for regression, use `fl-lowrank compare` on your own "
            "app."
        )
    return y if y.dtype.kind == "U" else y.astype(np.int64)


def _is_one_hot(y: Array) -> bool:
    if y.ndim != 2 or y.dtype.kind in "SU":
        return False
    return bool((np.count_nonzero(y, axis=1) == 1).all() and (y.max(axis=1) == 1).all())


def _check_values(what: str, values: Array) -> None:
    if values.dtype.kind not in "buifSU":
        raise SimulationError(
            f"expected the {what} to be numbers or text, found dtype {values.dtype}."
        )
    if values.dtype.kind == "f" and not np.isfinite(values).all():
        index = np.argwhere(~np.isfinite(values))[0, 0]
        raise SimulationError(
            f"expected finite {what}, found NaN or infinity at index {index}; remove "
            "such samples."
        )


def _format_classes(labels: Array) -> str:
    return _list_first(np.unique(labels).tolist())


def _list_first(classes: Sequence[object]) -> str:
    more = ", ..." if len(classes) > _MAX_NAMED else ""
    return ", ".join(map(repr, classes[:_MAX_NAMED])) + more
