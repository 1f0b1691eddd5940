"""The unit in which the table and the verdicts show a metric."""

import math
from dataclasses import dataclass

from ..record import CONTROL, PLAIN
from .direction import is_score
from .effect import compute_mean, pair_last_values
from .measurements import Measurements

_POINTS = " points"
#: A fraction may exceed 1 by this much, since it is a weighted mean.
_ROUNDING = 1e-6
#: A change by this many times the value is not given in percent.
_MAX_RATIO = 10
#: Points or percent far below the last digit of a printed value, which is 0.01.
_NEGLIGIBLE = 1e-3


@dataclass(frozen=True)
class Unit:
    """Shows a metric's changes times ``factor``; by default, as the app reports it."""

    factor: float = 1.0
    suffix: str = ""

    @property
    def is_of_score(self) -> bool:
        """Whether changes are points."""
        return self.suffix == _POINTS

    @property
    def is_of_share(self) -> bool:
        """Whether values lie between 0 and 1, and are shown as percentages."""
        return self.is_of_score and self.factor != 1

    def is_negligible(self, amount: float) -> bool:
        """Return whether a change is far below the precision of the printed values."""
        return bool(self.suffix) and abs(amount) * self.factor < _NEGLIGIBLE

    def format_value(self, value: float) -> str:
        """Format a value with about four digits; a share as a percentage."""
        if self.is_of_share and math.isfinite(value):
            return f"{value * self.factor:.2f}%"
        if not value or not math.isfinite(value):
            return f"{value:g}"
        exponent = math.floor(math.log10(abs(value)))
        return (
            f"{value:.{max(3 - exponent, 0)}f}"
            if -4 <= exponent < 7
            else f"{value:.2e}"
        )

    def format_amount(self, amount: float) -> str:
        """Format the size of a change, as in "0.3 points"."""
        return self._format_number(amount) + self.suffix

    def format_difference(self, difference: float, margin: float | None = None) -> str:
        """Format a change with its sign, as in "-0.3 ± 0.4 points"."""
        if self.is_negligible(difference):
            difference = 0.0
        if margin is not None and self.is_negligible(margin):
            margin = 0.0
        text = ("-" if difference < 0 else "+") + self._format_number(abs(difference))
        if margin is not None:
            text += f" ± {self._format_number(margin)}"
        return text + self.suffix

    def _format_number(self, amount: float) -> str:
        if not self.suffix:
            return f"{amount:.0f}" if 1000 <= amount < 1e7 else f"{amount:.3g}"
        number = round(amount * self.factor, 10)  # without the rounding of a mean
        return f"{number:.1f}" if number >= 0.05 else f"{number:.1g}"


def choose_unit(results: Measurements, metric: str) -> Unit:
    """Return points for a score, and otherwise percent of plain Flower's value.

    A score must lie between 0 and 1 in all runs, or else between 0 and 100. A metric
    keeps its own unit if that value is almost zero next to a difference.
    """
    values = [
        value
        for name in (*results.runs, CONTROL)
        for _, run in results.list_pairs(name)
        for value in run.curves.get(metric, {}).values()
        if math.isfinite(value)
    ]
    largest = max(values, default=0.0) / (1 + _ROUNDING)
    if is_score(metric) and min(values, default=0.0) >= 0 and largest <= 100:
        return Unit(100.0 if largest <= 1 else 1.0, _POINTS)
    plain = pair_last_values(results.list_pairs(PLAIN), metric)
    size = abs(compute_mean(value for value, _ in plain))
    gaps = (
        abs(compute_mean(new - old for old, new in last))
        for name in (*results.runs, CONTROL)
        if (last := pair_last_values(results.list_pairs(name), metric))
    )
    if 0 < size < math.inf and not any(
        _MAX_RATIO * size <= gap < math.inf for gap in gaps
    ):
        return Unit(100 / size, "%")
    return Unit()
