"""The tables of all known compressors and payload formats, and `register`.

The tables start with the locations of the built-in compressors, and import each on
first use. This module therefore imports no compressor, and one compressor can use it to
decode the payloads of another.
"""

import re
from collections import UserDict
from collections.abc import Iterator, MutableMapping
from functools import cache
from typing import TYPE_CHECKING, Any, cast

from ..errors import SettingError
from ..runtime.lazy_names import import_location
from ..types import Compressor, Kind
from .builtin import BY_CODE, BY_NAME

_NAME = re.compile(r"[a-z][a-z0-9_]*")
_import_once = cache(import_location)


class _LazyTable[Key, Value](UserDict[Key, Value | Any]):
    """A dict in which a string stands for the value at that location."""

    def __getitem__(self, key: Key) -> Value:
        entry = self.data[key]
        value = _import_once(entry, __package__) if isinstance(entry, str) else entry
        return cast(Value, value)

    def load_all(self) -> dict[Key, Value]:
        """Import all values; return the plain dict that this table reads and writes."""
        for key in list(self.data):
            self.data[key] = self[key]
        return self.data


class _Decoders(MutableMapping[Kind, type[Compressor]]):
    """Stores classes by their kind's code, which is known before they are imported."""

    def __init__(self) -> None:
        self._by_code = _LazyTable[int, type[Compressor]](BY_CODE)

    def __getitem__(self, kind: Kind) -> type[Compressor]:
        if KINDS.get(kind.code) != kind:
            raise KeyError(kind)
        return self._by_code[kind.code]

    def __setitem__(self, kind: Kind, cls: type[Compressor]) -> None:
        self._by_code[kind.code] = cls

    def __delitem__(self, kind: Kind) -> None:
        del self._by_code[kind.code]

    def __iter__(self) -> Iterator[Kind]:
        return (KINDS[code] for code in self._by_code)

    def __len__(self) -> int:
        return len(self._by_code)


#: Compressor classes by their name in spec strings.
CLASSES = _LazyTable[str, type[Compressor]](BY_NAME)
#: The class that decodes each payload kind.
DECODERS = _Decoders()
#: The payload kinds by code. Readers use `decoders.KINDS`, which also finds plugins.
KINDS = _LazyTable[int, Kind]({code: f"{cls}.kind" for code, cls in BY_CODE.items()})

if TYPE_CHECKING:
    COMPRESSORS: dict[str, type[Compressor]]
else:

    def __getattr__(name: str) -> object:
        """Return the public ``COMPRESSORS``, which imports every family."""
        if name == "COMPRESSORS":
            return CLASSES.load_all()
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def register[Class: type[Compressor]](cls: Class) -> Class:
    """Register a compressor class for spec strings and decoding, and return it.

    Raises
    ------
    SettingError
        If another compressor has the same name or the same payload code.
    """
    name = getattr(cls, "name", None)
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        msg = (
            f"register: expected {cls.__name__}.name, a ClassVar of lowercase "
            f"letters, digits and underscores, found {name!r}"
        )
        raise SettingError(msg)
    existing = CLASSES.get(name, cls)
    if _fullname(existing) != _fullname(cls):  # a reloaded class is not a conflict
        msg = (
            f"register: {_fullname(existing)} is already called {name!r}; rename "
            f"{_fullname(cls)}"
        )
        raise SettingError(msg)
    if cls.kind is not None:
        register_kind(cls.kind, cls)
    CLASSES[name] = cls
    return cls


def list_examples(name: str) -> tuple[str, ...]:
    """Return the example spec strings of the compressor ``name``; at least one."""
    declared = vars(CLASSES.get(name, Compressor)).get("example_specs")
    return declared or (f"{name}()",)


def register_kind(kind: Kind, cls: type[Compressor]) -> None:
    """Register as decoder the class that defines a payload kind, not a subclass."""
    owner = next(base for base in cls.__mro__ if "kind" in vars(base))
    other = KINDS.get(kind.code)
    existing = owner if other is None else DECODERS[other]
    if _fullname(existing) != _fullname(owner):
        msg = (
            f"register: the payload kind {kind.name!r} of {_fullname(cls)} has the "
            f"code {kind.code}, which is taken by {(other or kind).name!r} of "
            f"{_fullname(existing)}; choose another name for the kind"
        )
        raise SettingError(msg)
    DECODERS[kind] = owner
    KINDS[kind.code] = kind


def _fullname(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"
