"""Rows whose uplink is fitted to a message size, as ``--uplink-bytes`` asks for."""

import re
from typing import NamedTuple

from fl_lowrank.defaults import AUTO

_DEFAULT_SIZE = "the default's size"
_UNITS = {"GB": 10**9, "MB": 10**6, "kB": 10**3, "B": 1}
_SIZED = re.compile(rf"(.+) for ({_DEFAULT_SIZE}|([\d.]+) ({'|'.join(_UNITS)}))")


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
        if self.num_bytes is None:
            return AUTO if self.method == AUTO else f"{self.method} for {_DEFAULT_SIZE}"
        unit = next(x for x, factor in _UNITS.items() if self.num_bytes >= factor)
        return f"{self.method} for {self.num_bytes / _UNITS[unit]:.15g} {unit}"

    @classmethod
    def parse(cls, uplink: str) -> SizedUplink | None:
        """Read the result of ``str``; return None for an ordinary spec string."""
        found = _SIZED.fullmatch(uplink)
        if found is None:
            return None
        method, _, number, unit = found.groups()
        return cls(method, round(float(number) * _UNITS[unit]) if unit else None)
