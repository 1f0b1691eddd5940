"""Find the class that each label of a PyTorch dataset stands for.

An `ImageFolder` numbers the folders that it finds, so a missing folder shifts labels.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from torch.utils.data import ConcatDataset, Dataset

from ...errors import SimulationError
from .rows import is_label_key, to_array


def read_class_names(sets: Mapping[str, Any]) -> dict[Any, str]:
    """Return the name of each label; raise if the sets disagree on their labels."""
    first: dict[str, tuple[Any, str]] = {}
    names: dict[Any, str] = {}
    has_merged_classes = False
    for set_name, dataset in sets.items():
        for labels in _find_numberings(dataset):
            has_merged_classes |= len(set(labels.values())) < len(labels)
            for name, label in labels.items():
                known, place = first.setdefault(name, (label, set_name))
                other = names.setdefault(label, name)
                if known != label:
                    conflict = f"{known} in the {place}"
                elif other != name and not has_merged_classes:
                    conflict = f"so has {other!r} in the {first[other][1]}"
                else:
                    continue
                raise SimulationError(
                    f"class {name!r} has the label {label} in the {set_name}, but "
                    f"{conflict}; give all datasets the same class folders."
                )
    return {} if has_merged_classes else names


def _find_numberings(dataset: Any) -> Iterator[dict[str, Any]]:
    """Yield the labels by class name, of a dataset or of those that it wraps."""
    if isinstance(numbers := getattr(dataset, "class_to_idx", None), Mapping):
        transform = getattr(dataset, "target_transform", None)
        labels = {}
        for name, number in numbers.items():
            with suppress(LookupError, ValueError):  # a subset may omit this class
                label = to_array(transform(number) if transform else number)
                labels[str(name)] = (label.argmax() if label.size > 1 else label).item()
        yield labels
    elif isinstance(features := getattr(dataset, "features", None), Mapping):
        keys = [key for key in features if is_label_key(key)]  # of Hugging Face
        if len(keys) == 1 and (names := getattr(features[keys[0]], "names", None)):
            yield {name: number for number, name in enumerate(names)}
    else:
        for inner in _list_wrapped(dataset):
            yield from _find_numberings(inner)


def _list_wrapped(dataset: Any) -> Iterable[Any]:
    """Return the datasets in a loader, a subset, or a class that adds a transform."""
    if isinstance(dataset, ConcatDataset):
        return dataset.datasets
    attributes = getattr(dataset, "__dict__", {})
    return [
        value
        for name, value in attributes.items()
        if value is not dataset and (name == "dataset" or isinstance(value, Dataset))
    ]
