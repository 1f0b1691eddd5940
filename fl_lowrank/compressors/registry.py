"""The tables of all known compressors and payload formats, and `register`.

Built-in compressors and plugins enter the tables in the same way. This module imports
no compressor, so one compressor can use it to decode the payloads of another.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from inspect import isclass, ismodule
from typing import TypeVar

from ..errors import SettingError
from ..types import Compressor, Kind

_Class = TypeVar("_Class", bound=type[Compressor])
_NAME = re.compile(r"[a-z][a-z0-9_]*")

#: Compressor classes by their name in spec strings.
COMPRESSORS: dict[str, type[Compressor]] = {}
#: The class that decodes each payload kind.
DECODERS: dict[Kind, type[Compressor]] = {}
#: The payload kinds by code. Readers use `decoders.KINDS`, which also finds plugins.
KINDS: dict[int, Kind] = {}


def register(cls: _Class) -> _Class:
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
    existing = COMPRESSORS.get(name, cls)
    if _fullname(existing) != _fullname(cls):  # a reloaded class is not a conflict
        msg = (
            f"register: {_fullname(existing)} is already called {name!r}; rename "
            f"{_fullname(cls)}"
        )
        raise SettingError(msg)
    if cls.kind is not None:
        register_kind(cls.kind, cls)
    COMPRESSORS[name] = cls
    return cls


def register_exports(namespace: Mapping[str, object], unnamed: type) -> list[str]:
    """Register a package's compressors except ``unnamed``; return its public names."""
    exports = {
        name: value
        for name, value in namespace.items()
        if not name.startswith("_") and not ismodule(value)
    }
    for value in exports.values():
        if isclass(value) and issubclass(value, Compressor) and value is not unnamed:
            register(value)
    return sorted(exports)


def list_examples(name: str) -> tuple[str, ...]:
    """Return the example spec strings of the compressor ``name``; at least one."""
    declared = vars(COMPRESSORS.get(name, Compressor)).get("example_specs")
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
