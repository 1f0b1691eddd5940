"""Rows whose uplink is fitted to a message size, as ``--uplink-bytes`` asks for."""

import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from fl_lowrank.defaults import AUTO, is_auto
from fl_lowrank.errors import CompressionError, SettingError
from fl_lowrank.limits import parse_size
from fl_lowrank.parsing.characters import unquoted
from fl_lowrank.parsing.templates import parse_template
from fl_lowrank.parsing.values import is_none

_DEFAULT_SIZE = "the default's size"
_UNITS = {"GB": 10**9, "MB": 10**6, "kB": 10**3, "B": 1}
_SIZED = re.compile(rf"(.+) for ({_DEFAULT_SIZE}|([\d.]+) ({'|'.join(_UNITS)}))")
_MAX_BYTES = 10**12
#: A ``?`` that ends a setting; in the pattern of a rule, it is a wildcard.
_PLACEHOLDER = re.compile(r"[=:(,]\s*\?\s*[,)]")


class SizedUplink(NamedTuple):
    """A method and a size; ``str`` gives the uplink's value in a request and a label.

    Attributes
    ----------
    method : str
        A spec string with one ``?``, or ``auto``.
    num_bytes : int, optional
        The size of a client's mean message; None for that of the default.
    """

    method: str
    num_bytes: int | None

    def __str__(self) -> str:
        return f"{self.method} for {self.size}"

    @property
    def size(self) -> str:
        """The size in words, such as "2 kB"."""
        if self.num_bytes is None:
            return _DEFAULT_SIZE
        unit = next(x for x, factor in _UNITS.items() if self.num_bytes >= factor)
        return f"{self.num_bytes / _UNITS[unit]:.15g} {unit}"

    @classmethod
    def parse(cls, uplink: str) -> SizedUplink | None:
        """Read the result of ``str``; return None for an ordinary spec string."""
        found = _SIZED.fullmatch(uplink)
        if found is None:
            return None
        method, _, number, unit = found.groups()
        return cls(method, round(float(number) * _UNITS[unit]) if unit else None)


def read_template(text: str) -> str | None:
    """Return the canonical form of an uplink with a ``?``; None if it has none."""
    if not _PLACEHOLDER.search(text):
        return None
    try:
        template = parse_template(unquoted(text))
    except CompressionError as error:
        reason = str(error).removeprefix("spec: ")
        raise SettingError(f"--uplink: {reason}") from error
    return None if template is None else str(template)


def parse_sizes(texts: Iterable[str]) -> list[int | None]:
    """Parse the values of ``--uplink-bytes``; None stands for the default's size."""
    return list(dict.fromkeys(None if is_auto(x) else _parse_size(x) for x in texts))


def _parse_size(text: str) -> int:
    expected = "--uplink-bytes: expected a size such as 2kB, or auto"
    size = parse_size(text, expected)
    if not 0 < size <= _MAX_BYTES:
        raise SettingError(f"{expected}, found {text!r}.")
    return size


def combine_uplinks(
    uplinks: Sequence[str],
    sizes: Sequence[int | None],
    inherited: Sequence[int | None] = (),
) -> list[str | SizedUplink]:
    """Return the uplinks without a ``?``, and then each other one with each size.

    The `inherited` sizes apply if there are no `sizes`, but need no method.
    """
    targets = sizes or inherited
    if not targets:
        if template := next(filter(read_template, uplinks), None):
            raise SettingError(
                f"--uplink {template}: the ? needs a size; add --uplink-bytes 2kB, or "
                "write a number."
            )
        return list(uplinks)
    if sizes and not uplinks:
        uplinks = [AUTO]
    methods = [x for x in uplinks if not is_none(x) and parse_template(x)]
    if sizes and not methods:
        raise SettingError(
            "--uplink-bytes: expected an --uplink with a ?, or auto, found neither; "
            'write for example --uplink "topk(fraction=?)".'
        )
    fixed = [uplink for uplink in uplinks if uplink not in methods]
    if methods and None in targets:
        fixed.append(AUTO)  # its runs give the size
    sized = (SizedUplink(method, size) for size in targets for method in methods)
    return [*fixed, *(x for x in sized if x != (AUTO, None))]
