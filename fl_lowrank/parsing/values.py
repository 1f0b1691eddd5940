"""Parsing of settings given as Python values or as strings, as in a run config."""

import math
import operator
import os
from collections.abc import Callable, Collection
from dataclasses import dataclass, fields
from numbers import Real
from pathlib import Path
from types import NoneType
from typing import (
    ForwardRef,
    SupportsIndex,
    TypeAliasType,
    Union,
    get_args,
    get_origin,
)

from ..errors import SettingError, require_at_least
from . import names, numbers
from .characters import unquoted

_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "on"), True),
    **dict.fromkeys(("false", "no", "off"), False),
}

_KINDS = {
    "int": "an integer",
    "float": "a number",
    "str": "a word",
    "bool": "true or false",
}


def is_none(value: object, *, empty: bool = True) -> bool:
    """Return whether a value is None or a string such as ``"none"`` or ``"null"``.

    An empty string also counts as None, unless ``empty`` is false.
    """
    if isinstance(value, str):
        return names.normalize_name(value) in ("none", "null") or (
            empty and not value.strip()
        )
    return value is None


def parse_optional[Value](
    read: Callable[..., Value], who: str, setting: str, value: object, **more: float
) -> Value | None:
    """Parse an optional setting with ``read``, one of the functions below."""
    return None if is_none(value) else read(who, setting, value, **more)


def parse_float(
    who: str, setting: str, value: object, *, least: float = -math.inf
) -> float:
    """Parse a setting that is a number.

    Parameters
    ----------
    who, setting : str
        Names of the class and of its setting, for error messages.
    value : object
        A number, or a string that contains one.
    least : float
        The minimum allowed value.

    Raises
    ------
    SettingError
        If the value is not a number, or is below the minimum.
    """
    if isinstance(value, str):
        try:
            value = numbers.parse_float(value)
        except ValueError as error:
            raise _setting_error(who, setting, "a number", value, error) from None
    if isinstance(value, bool) or not isinstance(value, Real):
        raise _setting_error(who, setting, "a number", value)
    if least > -math.inf:  # without a minimum, the caller handles NaN
        require_at_least(who, setting, value, least)
    return float(value)


def parse_int(
    who: str, setting: str, value: object, *, least: float = -math.inf
) -> int:
    """Parse a setting that is an integer; see `parse_float`."""
    if isinstance(value, str):
        try:
            value = numbers.parse_int(value)
        except ValueError as error:
            raise _setting_error(who, setting, "an integer", value, error) from None
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, SupportsIndex):
        raise _setting_error(who, setting, "an integer", value)
    number = operator.index(value)
    require_at_least(who, setting, number, least)
    return number


def parse_bool(who: str, setting: str, value: object) -> bool:
    """Parse a setting that is a boolean; see `parse_float`."""
    if isinstance(value, str):
        try:
            return _parse_bool_string(value)
        except ValueError:
            pass
    elif value in (True, False):
        return bool(value)
    raise _setting_error(who, setting, "true or false", value)


def parse_choice(
    who: str, setting: str, value: object, choices: Collection[str]
) -> str:
    """Parse a setting that is one of ``choices``; see `parse_float`."""
    found = names.find(value, choices) if isinstance(value, str) else None
    if found is None:
        raise _setting_error(who, setting, " or ".join(map(repr, choices)), value)
    return found


def parse_path(value: str | os.PathLike[str] | None) -> Path | None:
    """Parse a path, expanding ``~``; return None for an empty string."""
    text = unquoted(os.fspath(value)) if value is not None else ""
    return Path(text).expanduser() if text else None


def _setting_error(
    who: str, setting: str, wanted: str, value: object, why: Exception | str = ""
) -> SettingError:
    more = f"; {why}" if str(why) else ""
    return SettingError(
        f"{who}: expected {setting} to be {wanted}, found {value!r}{more}"
    )


def _parse_bool_string(text: str) -> bool:
    """Parse a boolean; raise `ValueError` if the string is not one."""
    found = names.find(text, _BOOLEANS)
    if found is None:
        msg = "write true or false"
        raise ValueError(msg)
    return _BOOLEANS[found]


@dataclass(frozen=True)
class Setting:
    """A field of a dataclass that a spec string can set.

    Attributes
    ----------
    owner, name : str
        Name of the dataclass in spec strings, and name of the field.
    takes : frozenset of str
        Names of the field's types.
    default : object
        Default of the field; ``MISSING`` if a value must be given.
    choices : collection of str
        The allowed words, from the field's metadata; empty if any word is allowed.
    of_bytes : bool
        Whether the field is a size in bytes.
    """

    owner: str
    name: str
    takes: frozenset[str]
    default: object
    choices: Collection[str]
    of_bytes: bool

    def __str__(self) -> str:
        return f"{self.owner}({self.name})"

    @property
    def kind(self) -> str:
        """Description of the accepted values, for error messages."""
        kinds = self.takes - ({"None", "int"} if "float" in self.takes else {"None"})
        return " or ".join(self.choices or [_KINDS.get(k, k) for k in sorted(kinds)])

    @property
    def is_integer(self) -> bool:
        """Whether the field accepts only integers."""
        return "int" in self.takes and "float" not in self.takes

    def read(self, text: str) -> object:
        """Parse a number, word or boolean.

        Raises
        ------
        ValueError
            If the string is not valid for this setting; the message suggests a fix.
        """
        if "None" in self.takes and names.normalize_name(text) in ("none", "null"):
            return None
        if "str" in self.takes:
            return names.find(text, self.choices) or text
        if "bool" in self.takes:
            return _parse_bool_string(text)
        if self.is_integer:
            return numbers.parse_int(text, of_bytes=self.of_bytes)
        if "int" in self.takes:
            return numbers.parse_int_or_float(text, of_bytes=self.of_bytes)
        return numbers.parse_float(text, of_bytes=self.of_bytes)

    def cast_number(self, value: object) -> object:
        """Convert a number from a schedule to the numeric type of the setting."""
        if isinstance(value, float) and self.is_integer:
            return math.floor(value + 0.5)
        if type(value) is int and "int" not in self.takes:
            return float(value)
        return value


def settings_of(name: str, cls: type) -> dict[str, Setting]:
    """Describe the fields of a dataclass that spec strings call ``name``."""
    return {
        f.name: Setting(
            name,
            f.name,
            _name_types(f.type),
            f.default,
            f.metadata.get("choices", ()),
            "bytes" in f.name,
        )
        for f in fields(cls)
    }


def _name_types(annotation: object) -> frozenset[str]:
    """Return the names of the types in a union, which may be written as a string."""
    match annotation:
        case TypeAliasType():
            return _name_types(annotation.__value__)
        case ForwardRef():
            return _name_types(annotation.__forward_arg__)
        case str():
            parts = annotation.split("|")
            return frozenset(part.strip().rpartition(".")[2] for part in parts)
        case type():
            return frozenset(
                {"None" if annotation is NoneType else annotation.__name__}
            )
    if get_origin(annotation) is Union:
        return frozenset().union(*map(_name_types, get_args(annotation)))
    return frozenset({str(annotation)})
