"""Search for the value of a parameter at which a measured size meets a target.

A user's compressor declares neither the valid values, nor whether the size grows with
them. The search therefore walks along a ladder of values, from a plausible one, until
two neighbors enclose the target. It then narrows that interval.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise

#: Many parameters are fractions, and some of these matter most just below 1.
_FLOATS = (
    *(10.0**power for power in range(-8, -2)),
    *(0.003, 0.01, 0.03, 0.1, 0.3, 0.5, 0.7, 0.9, 0.99, 0.999, 1.0, 2.0, 4.0),
    *(10.0**power for power in range(1, 9)),
)
_INTEGERS = tuple(2**power for power in range(31))
#: The search ends at this relative distance from the target.
_PRECISION = 0.005
#: The walk ends where so many values in a row give the same size.
_PLATEAU = 4
#: The most measurements to narrow an interval, and to find the last valid value.
_MAX_STEPS, _EDGE_STEPS = 12, 5
#: Significant digits of a value, which people must read and copy.
_DIGITS = 4


class Search:
    """Measures values until one is close to the target, or none can be.

    Parameters
    ----------
    measure : callable
        Returns the size for a value, or raises an exception if the value is invalid.
    target : float
        The wanted size.
    ceiling : float
        A size beyond which no value is tried, since it could exhaust the memory.

    Attributes
    ----------
    sizes, errors : dict
        The size of each valid value that was tried, and the exception of each other.
    """

    def __init__(
        self,
        measure: Callable[[float], float],
        target: float,
        ceiling: float,
        *,
        is_integer: bool,
    ) -> None:
        self.sizes: dict[float, float] = {}
        self.errors: dict[float, Exception] = {}
        self._measure, self._target, self._ceiling = measure, target, ceiling
        self._is_integer = is_integer

    def run(self, start: float) -> float:
        """Return the value whose size is nearest to the target.

        If no value is valid, this raises the exception of `start`.
        """
        ladder = sorted({start, *(_INTEGERS if self._is_integer else _FLOATS)})
        origin = ladder.index(start)
        by_distance = sorted(range(len(ladder)), key=lambda i: abs(i - origin))
        first = next((i for i in by_distance if self._try(ladder[i])), None)
        if first is None:
            raise self.errors[start]
        ends = {
            self._walk(ladder[first:]): ladder[first],
            self._walk(ladder[first::-1]): ladder[first],
        }
        while ends and not self._is_close() and self.find_interval() is None:
            walk = min(ends, key=lambda x: abs(self._miss(ends[x])))
            if (value := next(walk, None)) is None:
                del ends[walk]
            else:
                ends[walk] = value
        self._narrow()
        return self._find_best()

    def find_interval(self) -> tuple[float, float] | None:
        """Return two neighboring values whose sizes enclose the target."""
        pairs = pairwise(sorted(self.sizes))
        return next(
            ((a, b) for a, b in pairs if self._miss(a) * self._miss(b) < 0), None
        )

    def _walk(self, values: Sequence[float]) -> Iterator[float]:
        """Measure and yield the values after the first, while that changes the size."""
        sizes = [self.sizes[values[0]]]
        for last, value in pairwise(values):
            if not self._try(value):
                yield from self._approach_edge(last, value)
                return
            yield value
            sizes.append(self.sizes[value])
            recent = sizes[-_PLATEAU:]
            is_flat = max(recent) <= (1 + _PRECISION) * min(recent)
            if len(recent) == _PLATEAU and is_flat:
                return
            if sizes[-1] > max(self._ceiling, sizes[-2]):
                return

    def _approach_edge(self, valid: float, invalid: float) -> Iterator[float]:
        """Bisect between two values, and yield the valid ones."""
        for _ in range(_EDGE_STEPS):
            value = self._interpolate(valid, invalid, 0.5)
            if value is None:
                return
            if self._try(value):
                valid = value
                yield value
            else:
                invalid = value

    def _narrow(self) -> None:
        """Interpolate on logarithmic scales, where most sizes are nearly linear."""
        for _ in range(_MAX_STEPS):
            interval = self.find_interval()
            if interval is None or self._is_close():
                return
            low, high = map(self._miss, interval)
            share = min(max(low / (low - high), 0.1), 0.9)
            value = self._interpolate(*interval, share)
            if value is None or not self._try(value):
                return

    def _interpolate(self, a: float, b: float, share: float) -> float | None:
        """Return a value between two others; None if they are neighbors."""
        value = a * (b / a) ** share
        low, high = sorted((a, b))
        if self._is_integer:
            value = min(max(round(value), low + 1), high - 1)
        else:
            value = float(f"{value:.{_DIGITS}g}")
        return value if low < value < high else None

    def _try(self, value: float) -> bool:
        """Measure a value once, and return whether it is valid."""
        if value not in self.sizes and value not in self.errors:
            try:
                self.sizes[value] = self._measure(value)
            except Exception as error:  # a user's compressor may raise anything
                self.errors[value] = error
        return value in self.sizes

    def _miss(self, value: float) -> float:
        return math.log(self.sizes[value] / self._target)

    def _find_best(self) -> float:
        return min(self.sizes, key=lambda value: abs(self.sizes[value] - self._target))

    def _is_close(self) -> bool:
        return abs(self._miss(self._find_best())) <= _PRECISION
