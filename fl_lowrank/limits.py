"""A device's own limits on the bytes of arrays that it sends and receives per round.

A mod imports this module before it imports PyTorch.
"""

import math
import re
from collections.abc import Callable
from enum import StrEnum

from .errors import InputError, SettingError
from .parsing import numbers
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

#: Messages that a limit cuts to this share of their usual size cost accuracy.
STARVING_SHARE = 0.2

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
    #: The server has not learned the download limit from a registration.
    UNKNOWN = "limit not registered"


_EXCESS = re.compile(rf"(?:{LEGACY_PREFIX})?\w+: ({'|'.join(Excess)}): (.{{0,500}})")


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
    try:
        limit = numbers.parse_int(str(value), of_bytes=True)
    except ValueError as error:
        raise SettingError(f"{expected}, found {value!r:.50}; {error}") from None
    if limit < MIN_LIMIT:
        msg = (
            f"{expected}, found {value!r:.50}; a message needs at least {MIN_LIMIT} "
            "bytes, so add a unit, or remove the setting to have no limit"
        )
        raise SettingError(msg)
    return min(limit, MAX_LIMIT)


def describe_excess(direction: str, limit: int, size: int, cause: str) -> str:
    """Say why messages of ``size`` bytes exceed a limit, and which limit suffices."""
    return (
        f"the {direction}load limit of {limit} bytes per round is exceeded, because "
        f"{cause}; the smallest sufficient limit is "
        f"{math.ceil(_SAFETY_FACTOR * size)} bytes"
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
