"""A device's own limits on the bytes of arrays that it sends and receives per round.

A mod imports this module before it imports PyTorch.
"""

import math
import re
from collections.abc import Callable
from enum import StrEnum

from .errors import InputError, SettingError
from .parsing import numbers
from .parsing.characters import normalize_characters, unquoted
from .wire.refusals import LEGACY_PREFIX

#: Keys of the node config, and of a registration.
UPLOAD_KEY = "fl-lowrank-upload-limit"
DOWNLOAD_KEY = "fl-lowrank-download-limit"
#: Key of a registration: why the node's config is invalid.
INVALID_KEY = "invalid-config"
#: A lower limit leaves nothing beside the headers, and probably lacks its unit.
MIN_LIMIT = 200
MAX_LIMIT = 2**62
#: The smallest budget that is tried. It fits a few entries.
MIN_BUDGET = 64

#: Weights that a limit leaves this share of their usual bytes cost accuracy.
STARVING_SHARE = 0.2
#: An advised limit leaves them this share. With only a quarter, a quadratic task ends
#: three times as far from its optimum after twelve rounds.
_ADVISED_SHARE = 2 * STARVING_SHARE

_FILLED = 0.9  # a message that takes this share of its room is not encoded again
_MAX_HEADER_BYTES = 1 << 22
#: Sizes vary between rounds, even those of lossless arrays.
_SAFETY_FACTOR = 1.05


class Excess(StrEnum):
    """Why a client refuses a message because of its limits; see also `Refusal`."""

    #: The node config has a bad value or an unknown key.
    INVALID = "invalid node config"
    #: No message of this kind can fit.
    TOO_LOW = "limit too low"
    #: The message does not fit into what is left of this round.
    SPENT = "limit reached"
    #: The server has not learned the present limits from a registration.
    UNKNOWN = "limit not registered"


_EXCESS = re.compile(rf"(?:{LEGACY_PREFIX})?\w+: ({'|'.join(Excess)}): (.{{0,500}})")
_ADVICE = re.compile(r"(up|down)load limit .*? sufficient limit is (\d{1,18}) bytes")
_UNIT = re.compile(r"([kmg]i?)(b(?:ytes?)?)?$", re.IGNORECASE)


def read_advised_limits(text: str) -> tuple[int, int]:
    """Return the upload and download limit that `describe_excess` has advised, or 0."""
    advised = dict(_ADVICE.findall(text))
    return int(advised.get("up", 0)), int(advised.get("down", 0))


def read_excess(reason: str) -> tuple[Excess, str] | None:
    """Return the kind and the text of a refusal; None if it is not about a limit."""
    match = _EXCESS.match(reason)
    if match is None:
        return None
    return Excess(match[1]), match[2] if match[2].isprintable() else "?"


def parse_limit(name: str, value: object) -> int:
    """Parse a size such as 20000 or ``"20kB"``; return 0 for None, which is no limit.

    Raises
    ------
    SettingError
        If the value is no size, or too small for any message.
    """
    if value is None:
        return 0
    expected = f"{name}: expected bytes per round, such as 20000 or '20kB'"
    limit = parse_size(value, expected)
    if limit < MIN_LIMIT:
        msg = (
            f"{expected}, found {value!r:.50}; a message needs at least {MIN_LIMIT} "
            "bytes, so add a unit, or remove the setting to have no limit"
        )
        raise SettingError(msg)
    return min(limit, MAX_LIMIT)


def parse_size(value: object, expected: str) -> int:
    """Parse a number of bytes, or raise a `SettingError` that says `expected`."""
    try:
        return _parse_size(unquoted(normalize_characters(str(value))).strip())
    except _BitsOrBytes:
        msg = f"{expected}, found {value!r:.50}; b may mean bits, so write B for bytes"
        raise SettingError(msg) from None
    except ValueError:
        raise SettingError(f"{expected}, found {value!r:.50}") from None


class _BitsOrBytes(ValueError):
    """A unit such as ``Mb``."""


def _parse_size(text: str) -> int:
    """Parse a number of bytes; one with a unit is rounded down."""
    unit = _UNIT.search(text)
    if unit is None:
        return numbers.parse_int(text, of_bytes=True)
    if unit[2] == "b" and unit[1][0].isupper():
        raise _BitsOrBytes
    number = text[: unit.start()].strip()
    if re.fullmatch(r"[1-9]\d{0,2}\.\d{3}", number):  # the point may separate thousands
        raise ValueError(number)
    size = numbers.parse_float(f"{number}{unit[1]}B", of_bytes=True)
    return math.floor(min(size, MAX_LIMIT))


def advise_limit(size: int, usual: int = 0) -> int:
    """Return a limit for ``size`` fixed bytes, and weights of ``usual`` bytes."""
    return math.ceil(_SAFETY_FACTOR * size + _ADVISED_SHARE * usual)


def is_starving(limit: int, size: int, usual: int) -> bool:
    """Return whether a limit leaves the weights too little; see `advise_limit`."""
    return limit - size < STARVING_SHARE * usual


def describe_excess(
    direction: str, limit: int, size: int, cause: str, usual: int = 0
) -> str:
    """Say why messages exceed a limit, and which one suffices; see `advise_limit`."""
    return (
        f"the {direction}load limit of {limit} bytes per round is exceeded, because "
        f"{cause}; the smallest sufficient limit is {advise_limit(size, usual)} bytes"
    )


def fit_budget[Result](
    encode: Callable[[int], tuple[int, Result]],
    room: int,
    budget: int,
    floor: int = MIN_BUDGET,
) -> tuple[int, Result]:
    """Adjust the budget of an encoder until its whole message fits.

    Parameters
    ----------
    encode : callable
        Takes a budget, and returns the size of the message with any result. It raises
        `InputError` if the budget is too small for one entry.
    room : int
        The size that the message must not exceed.
    budget, floor : int
        The first budget to try, and the smallest.

    Returns
    -------
    tuple
        The size and the result of an attempt that fits, or else of the smallest budget.
    """
    fitting = None
    margin = 0
    while True:
        budget = max(budget, floor)
        try:
            size, result = encode(budget)
        except InputError:
            if budget > _MAX_HEADER_BYTES:
                raise
            floor = 2 * budget
            continue
        if size > room:
            if fitting is not None or budget == floor:
                return fitting or (size, result)
            margin = max(2 * margin, 1 + room // 200)  # sizes change in steps
            budget -= size - room + margin
        elif size >= _FILLED * room or margin or fitting is not None:
            return size, result
        else:  # the first budget was too cautious
            fitting = size, result
            budget += room - size
        del result  # before the next one is encoded
