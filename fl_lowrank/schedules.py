"""Schedules: compressor settings that are a function of the round.

==============================================  ====================================
``linear(start, end, rounds=n)``                linear interpolation
``cosine(start, end, rounds=n)``                cosine annealing
``exponential(start, end, rounds=n)``           geometric interpolation
``steps(value, at=r, then=other)``              ``other`` from round r on
==============================================  ====================================

The first three return ``start`` until round ``begin`` (1 by default), and ``end`` from
round ``begin + n - 1`` on. ``steps`` switches between any two settings: numbers,
strings, compressors or other schedules. Nested schedules use the same round numbers as
the enclosing one.

Cosine annealing follows I. Loshchilov, F. Hutter, "SGDR: Stochastic Gradient Descent
with Warm Restarts", ICLR 2017, arXiv 1608.03983, equation 5, without restarts. An
exponential warm-up of the sparsity is used in Y. Lin, S. Han, H. Mao, Y. Wang, W. J.
Dally, "Deep Gradient Compression", ICLR 2018, arXiv 1712.01887, section 3.4.
"""

import math
import sys
from abc import ABC, abstractmethod
from dataclasses import MISSING, dataclass, field, fields
from typing import ClassVar

from .errors import SettingError
from .types import format_setting

#: The last round that a schedule may name.
MAX_ROUND = 1 << 31
#: A ramp is validated at this many intervals instead of at every round.
_SAMPLES = 16
_DIGITS = 12  # significant digits: 0.25 rather than 0.24999999999999997


class Schedule(ABC):
    """A setting as a function of the round; subclasses are frozen dataclasses."""

    name: ClassVar[str]

    @abstractmethod
    def of(self, round_: int) -> object:
        """Return the setting for a round: a value, or another schedule."""

    @abstractmethod
    def turns(self) -> set[int]:
        """Return the rounds at which to validate: endpoints, jumps and samples."""

    def parts(self) -> tuple[object, ...]:
        """Return the nested settings, which may themselves be schedules."""
        return ()

    def __str__(self) -> str:
        given = []
        for f in fields(self):  # type: ignore[arg-type]  # subclasses are dataclasses
            value = getattr(self, f.name)
            if f.default is MISSING or value != f.default:
                text = format_setting(value)
                given.append(f"{f.name}={text}" if f.kw_only else text)
        return f"{self.name}({', '.join(given)})"


@dataclass(frozen=True)
class Ramp(Schedule):
    """Base class of schedules that interpolate between two numbers.

    Parameters
    ----------
    start, end : int or float
        The initial and the final value.
    rounds : int
        Length of the ramp in rounds, including both endpoints; at least 2.
    begin : int
        The round at which the ramp starts.

    Raises
    ------
    SettingError
        If a number is not finite, or ``rounds`` or ``begin`` is out of range.
    """

    start: float
    end: float
    rounds: int = field(kw_only=True)
    begin: int = field(default=1, kw_only=True)

    def __post_init__(self) -> None:
        for value in (self.start, self.end):
            _check_number(self.name, value)
        _check_round(self.name, "rounds", self.rounds, least=2)
        _check_round(self.name, "begin", self.begin, least=1)

    def of(self, round_: int) -> float:
        """Return the value for a round; interpolated values are floats."""
        done = round_ - self.begin
        if done <= 0:
            return self.start
        if done >= self.rounds - 1:
            return self.end
        value = self._interpolate(done / (self.rounds - 1))
        value = float(f"{value:.{_DIGITS}g}")
        return min(max(value, min(self.start, self.end)), max(self.start, self.end))

    @abstractmethod
    def _interpolate(self, t: float) -> float:
        """Return the interpolated value at t in (0, 1)."""

    def turns(self) -> set[int]:
        """Return both endpoints, and evenly spaced rounds between them."""
        gaps = min(self.rounds - 1, _SAMPLES)
        return {self.begin + i * (self.rounds - 1) // gaps for i in range(gaps + 1)}


@dataclass(frozen=True)
class Linear(Ramp):
    """Linear interpolation from ``start`` to ``end``; see `Ramp`."""

    name: ClassVar[str] = "linear"

    def _interpolate(self, t: float) -> float:
        return (1.0 - t) * self.start + t * self.end


@dataclass(frozen=True)
class Cosine(Ramp):
    """Cosine annealing from ``start`` to ``end``; see `Ramp`."""

    name: ClassVar[str] = "cosine"

    def _interpolate(self, t: float) -> float:
        left = 0.5 * (1.0 + math.cos(math.pi * t))
        return left * self.start + (1.0 - left) * self.end


@dataclass(frozen=True)
class Exponential(Ramp):
    """Geometric interpolation between two positive values; see `Ramp`."""

    name: ClassVar[str] = "exponential"

    def __post_init__(self) -> None:
        super().__post_init__()
        if min(self.start, self.end) <= 0:
            msg = (
                f"{self.name}: expected both ends above 0, found {self.start} and "
                f"{self.end}; use linear or cosine"
            )
            raise SettingError(msg)

    def _interpolate(self, t: float) -> float:
        return math.exp((1.0 - t) * math.log(self.start) + t * math.log(self.end))


@dataclass(frozen=True)
class Steps(Schedule):
    """A schedule that switches from one setting to another at a given round.

    Parameters
    ----------
    value, then : object
        The settings before and after the switch; they may be schedules.
    at : int
        The first round in which ``then`` applies.

    Raises
    ------
    SettingError
        If the round is below 2, so that ``value`` would never be used.
    """

    name: ClassVar[str] = "steps"

    value: object
    at: int = field(kw_only=True)
    then: object = field(kw_only=True)

    def __post_init__(self) -> None:
        _check_round(self.name, "at", self.at, least=2)

    def of(self, round_: int) -> object:
        """Return the setting for a round."""
        return self.value if round_ < self.at else self.then

    def turns(self) -> set[int]:
        """Return the rounds just before and after the switch."""
        return {self.at - 1, self.at}

    def parts(self) -> tuple[object, ...]:
        """Return both settings."""
        return self.value, self.then


def _check_number(who: str, value: float) -> None:
    ok = isinstance(value, int | float) and not isinstance(value, bool)
    # The comparison also rejects integers too large for a float.
    if not ok or not abs(value) <= sys.float_info.max:
        msg = f"{who}: expected finite numbers for start and end, found {value}"
        raise SettingError(msg)


def _check_round(who: str, what: str, value: object, *, least: int) -> None:
    if type(value) is not int or not least <= value <= MAX_ROUND:
        msg = f"{who}: expected {what} from {least} to {MAX_ROUND}, found {value}"
        raise SettingError(msg)


#: All schedules, by their name in spec strings.
SCHEDULES: dict[str, type[Schedule]] = {
    cls.name: cls for cls in (Linear, Cosine, Exponential, Steps)
}
