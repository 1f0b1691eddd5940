"""ArrayRecords of replies whose arrays are built when they are first read."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any

from flwr.app import Array, ArrayRecord


class _Unread(Array):
    """A placeholder that holds the function that builds an array."""

    def __init__(self, build: Callable[[], Array]) -> None:
        self.build = build


class LazyArrayRecord(ArrayRecord):
    """An ArrayRecord that builds each array when the array is first read.

    Metrics aggregation functions receive all replies of a round, but rarely read their
    models. Strategies such as ``FedMedian`` pop one array at a time from every reply,
    so no reply's whole model is ever in RAM.

    Parameters
    ----------
    builders : Mapping
        For each array's name, the function that returns the array.
    """

    def __init__(self, builders: Mapping[str, Callable[[], Array]]) -> None:
        super().__init__()
        for name, build in builders.items():
            self[name] = _Unread(build)

    def __getitem__(self, name: str) -> Array:
        array = ArrayRecord.__getitem__(self, name)
        if isinstance(array, _Unread):
            array = self[name] = array.build()
        return array

    def __reduce__(self) -> tuple[type[ArrayRecord], tuple[dict[str, Any]]]:
        """Pickle the record as an ordinary ArrayRecord."""
        return ArrayRecord, (dict(self),)


def make_ordinary(record: object) -> None:
    """Build a lazy record's unread arrays, and turn it into an ordinary ArrayRecord.

    Flower serializes a record with the name of its class, which the receiver must know.
    Other objects are left unchanged.
    """
    if isinstance(record, LazyArrayRecord):
        for name in record:
            record[name]
        record.__class__ = ArrayRecord  # type: ignore[assignment]  # its base class


def _after_building(name: str) -> Callable[..., Any]:
    """Wrap a method of ArrayRecord so that all arrays are built first."""
    inherited = getattr(ArrayRecord, name)

    @wraps(inherited)
    def method(self: LazyArrayRecord, *args: Any) -> Any:
        for record in (self, *args):
            make_ordinary(record)
        return inherited(self, *args)

    return method


# The methods by which Flower's dictionaries read their values without ``__getitem__``.
for _name in ("__eq__", "__repr__", "values", "items", "copy"):
    setattr(LazyArrayRecord, _name, _after_building(_name))
