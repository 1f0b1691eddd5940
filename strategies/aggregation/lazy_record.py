"""ArrayRecords of replies that are decoded lazily."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from flwr.app import ArrayRecord


class LazyArrayRecord(ArrayRecord):
    """An ArrayRecord that decodes its arrays when they are first read.

    Metrics aggregation functions receive all replies of a round, but rarely read their
    models. Reconstructing every model would take longer than the aggregation itself.

    Parameters
    ----------
    restore : callable
        Returns the decoded arrays.
    """

    #: None once the arrays are decoded, and in the copies that `copy` makes.
    _restore: Callable[[], ArrayRecord] | None = None

    def __init__(self, restore: Callable[[], ArrayRecord]) -> None:
        super().__init__()
        self._restore = restore

    def _fill(self) -> None:
        restore, self._restore = self._restore, None
        if restore is not None:
            self.update(restore())

    def __reduce__(self) -> tuple[type[ArrayRecord], tuple[dict[str, Any]]]:
        """Pickle the record as an ordinary ArrayRecord."""
        return ArrayRecord, (dict(self),)


def _after_filling(name: str) -> Callable[..., Any]:
    """Wrap a method of ArrayRecord so that it decodes the arrays first."""
    inherited = getattr(ArrayRecord, name)

    @wraps(inherited)
    def method(self: LazyArrayRecord, *args: Any) -> Any:
        self._fill()
        return inherited(self, *args)

    return method


# All methods by which Flower's dictionaries read or change their items.
for _name in (
    *("__getitem__", "__setitem__", "__delitem__", "__contains__", "__iter__"),
    *("__len__", "__eq__", "__repr__", "keys", "values", "items", "copy"),
):
    setattr(LazyArrayRecord, _name, _after_filling(_name))
