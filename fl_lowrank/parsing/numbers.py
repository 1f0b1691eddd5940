"""Lenient parsing of numbers, with percentages, fractions and units.

``0.01``, ``.01``, ``1e-2``, ``1%`` and ``1/100`` are equivalent, as are ``1000``,
``1e3``, ``1_000``, ``1 000`` and ``1k``. ``100 kB`` and ``4 KiB`` are sizes in bytes.
Ambiguous input is rejected: ``0,01``, ``1,000``, and ``1.000`` where an integer is
expected.
"""

import math
import re
from collections.abc import Callable

from .characters import normalize_characters, unquoted
from .names import split_names

#: Error message for a comma between two digits.
COMMA = (
    "a comma between digits is ambiguous (decimal point or thousands separator): "
    "write a point, as in 0.01, or digits alone, as in 1000"
)
_MAX_LENGTH = 4096
_NUMBER = re.compile(
    r"([-+]?)(\d{1,3}(?:[ _]\d{3})+(?![\d_])|\d+(?:_\d+)*(?:\.\d*)?|\.\d+)"
    r"(?:e([-+]?\d{1,9}))?\s*(%|[kmg]i?b|b(?:ytes?)?|(?-i:[kMG]))?",
    re.ASCII | re.IGNORECASE,
)
_THOUSANDS = re.compile(r"[-+]?\d{1,3}(?:\.\d{3})+(?![\de])", re.ASCII | re.I)
_UNIT_EXPONENTS = {"%": -2, "k": 3, "m": 6, "g": 9}  # decimal exponent of each unit
_SPEED = re.compile(r"(.+?)\s*([kmg]?)(bits?|b)(?:ps|/s)?", re.IGNORECASE)
_TIMES = re.compile(r"(?<=\d)\s*[x\u00d7*]\s*(?=\d)", re.IGNORECASE)
_NON_FINITE = re.compile(r"[-+]?(?:nan|inf|infinity)", re.IGNORECASE)


def parse_float(text: str, *, of_bytes: bool = False) -> float:
    """Parse a number.

    Parameters
    ----------
    text : str
        The number, in any form listed in the module docstring. ``nan`` and ``inf`` are
        parsed too, and left for the setting to reject.
    of_bytes : bool
        Whether units such as kB are allowed.

    Raises
    ------
    ValueError
        If the string is not a number or is ambiguous; the message suggests a fix.
    """
    return _float(parse_int_or_float(text, of_bytes=of_bytes))


def parse_int(text: str, *, of_bytes: bool = False) -> int:
    """Parse an integer; see `parse_float`."""
    text = unquoted(normalize_characters(text))
    if _THOUSANDS.match(text):
        msg = "the point is ambiguous (decimal point or thousands separator): omit it"
        raise ValueError(msg)
    number = _read(text, of_bytes)
    if isinstance(number, int):
        return number
    if "%" in text or not number.is_integer():
        msg = "it is not an integer"
        raise ValueError(msg)
    return int(number)


def parse_int_or_float(text: str, *, of_bytes: bool = False) -> int | float:
    """Parse a number like `parse_float`, but return an int if it has only digits."""
    text = unquoted(normalize_characters(text))
    if re.match(r"[-+]?0\d", text, re.ASCII):
        msg = "a decimal point may be missing: write 0.1, 0.01 or 1"
        raise ValueError(msg)
    return _read(text, of_bytes)


def bits_per_second(text: str) -> float:
    """Parse a bandwidth: ``20Mbit``, ``20 Mbit/s``, ``20 Mbps`` or ``2.5 MB/s``.

    Raises
    ------
    ValueError
        If the string is not a positive bandwidth; the message suggests a fix.
    """
    found = _SPEED.fullmatch(unquoted(normalize_characters(text)))
    if found is None:
        msg = "write a bandwidth, such as 20Mbit or 2.5MB/s"
        raise ValueError(msg)
    number, prefix, unit = found.groups()
    speed = parse_float(number) * 10.0 ** _UNIT_EXPONENTS.get(prefix.lower(), 0)
    if not 0.0 < speed < math.inf:
        msg = "the bandwidth must be positive and finite, such as 20Mbit"
        raise ValueError(msg)
    return 8.0 * speed if unit == "B" else speed


def parse_number_list[Number: (int, float)](
    text: str, read: Callable[[str], Number]
) -> list[Number]:
    """Parse numbers separated by commas, semicolons, spaces or ``x``.

    See `parse_float`.
    """
    if ";" in text and re.search(r"\d,\d", text, re.ASCII):
        raise ValueError(COMMA)
    return [read(part) for part in split_names(_TIMES.sub(",", text))]


def _read(text: str, of_bytes: bool) -> int | float:
    if _NON_FINITE.fullmatch(text):
        return float(text)
    above, slash, below = text.partition("/")
    if slash and "/" not in below:
        divisor = _float(_read(below.strip(), of_bytes))
        if divisor:
            return _float(_read(above.strip(), of_bytes)) / divisor
    found = _NUMBER.fullmatch(text) if len(text) <= _MAX_LENGTH else None
    if found is None:
        comma = re.search(r"\d,\d", text[:_MAX_LENGTH], re.ASCII)
        msg = COMMA if comma else "write a number, such as 100 or 0.01"
        raise ValueError(msg)
    sign, digits, exponent, unit = found.groups(default="")
    digits, unit = re.sub("[ _]", "", digits), unit.lower()
    if unit.startswith("b") or unit.endswith("b"):
        if not of_bytes:
            msg = "this setting is not a size in bytes: omit the unit"
            raise ValueError(msg)
        unit = unit.partition("b")[0]
    if digits.isdecimal() and not exponent and not unit:
        return int(sign + digits)
    moved = int(exponent or 0)
    if unit.endswith("i"):
        return float(f"{sign}{digits}e{moved}") * 1024.0 ** ("kmg".index(unit[0]) + 1)
    return float(f"{sign}{digits}e{moved + _UNIT_EXPONENTS.get(unit, 0)}")


def _float(number: float) -> float:
    try:
        return float(number)
    except OverflowError:
        return math.inf if number > 0 else -math.inf
