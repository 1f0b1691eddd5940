"""ArrayRecords whose arrays are built when they are first read.

Metrics aggregation functions receive all replies of a round, but rarely read their
models. Strategies such as ``FedMedian`` pop one array at a time from every reply, so no
reply's whole model is ever in RAM.

The record is Flower's own ``ArrayRecord``, and holds Flower's own ``Array`` objects.
Only its private dictionary is replaced, so an app cannot tell it from any other record.
"""

from collections.abc import (
    Callable,
    ItemsView,
    Iterator,
    KeysView,
    Mapping,
    MutableMapping,
    ValuesView,
)
from typing import Any, cast

from flwr.app import Array, ArrayRecord

from .private_names import Private

_DICTIONARY = "_data"


class _LazyArrays(MutableMapping[str, Array]):
    """A dictionary that replaces each function by its result on first access."""

    def __init__(self, builders: Mapping[str, Callable[[], Array]]) -> None:
        self._entries: dict[str, Array | Callable[[], Array]] = dict(builders)

    def __getitem__(self, name: str) -> Array:
        entry = self._entries[name]
        if not isinstance(entry, Array):
            entry = self._entries[name] = entry()
        return entry

    def __setitem__(self, name: str, array: Array) -> None:
        self._entries[name] = array

    def __delitem__(self, name: str) -> None:
        del self._entries[name]

    def __contains__(self, name: object) -> bool:
        return name in self._entries

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)

    def __repr__(self) -> str:
        return repr(self._build_all())

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (self._build_all(),)

    def keys(self) -> KeysView[str]:
        return self._entries.keys()

    def values(self) -> ValuesView[Array]:
        return self._build_all().values()

    def items(self) -> ItemsView[str, Array]:
        return self._build_all().items()

    def copy(self) -> dict[str, Array]:
        return self._build_all().copy()

    def _build_all(self) -> dict[str, Array]:
        for name in self._entries:
            self[name]
        return cast(dict[str, Array], self._entries)


def create_lazy_record(builders: Mapping[str, Callable[[], Array]]) -> ArrayRecord:
    """Return a record that calls an array's function when the array is first read."""
    record = ArrayRecord()
    if vars(record).get(_DICTIONARY) == {}:
        vars(record)[_DICTIONARY] = _LazyArrays(builders)
        return record
    Private.RECORD_DICTIONARY.warn()
    return ArrayRecord({name: build() for name, build in builders.items()})


def build_unread_arrays(records: Mapping[str, ArrayRecord]) -> None:
    """Build the remaining arrays of records, to release what they are built from."""
    for record in records.values():
        record.values()
