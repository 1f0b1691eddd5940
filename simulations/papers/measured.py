"""The measured results of a paper, in one JSON file that is updated per setting."""

import json
import math
import os
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

#: Values by metric name, one per seed; infinity means "never reached".
type Figures = Mapping[str, Sequence[float]]

_DIGITS = 4
_SECONDS = "seconds"


class NotMeasured(Exception):
    """A result is missing from the file; measuring it may take a long run."""


@dataclass(frozen=True)
class Sample:
    """The values of one metric, one per seed."""

    values: tuple[float, ...]

    @property
    def mean(self) -> float:
        """The mean; infinite if one of the values is."""
        return statistics.fmean(self.values)

    @property
    def deviation(self) -> float | None:
        """Standard deviation over the seeds; None for one seed or infinite values."""
        if len(self.values) < 2 or not math.isfinite(self.mean):
            return None
        return statistics.stdev(self.values)

    def times(self, factor: float) -> Sample:
        """Multiply all values."""
        return Sample(tuple(value * factor for value in self.values))

    def over(self, other: Sample) -> Sample:
        """Divide, seed by seed; zero where the other value is infinite."""
        pairs = zip(self.values, other.values, strict=True)
        return Sample(tuple(a / b if b < math.inf else 0.0 for a, b in pairs))

    def minus(self, other: Sample) -> Sample:
        """Subtract, seed by seed."""
        pairs = zip(self.values, other.values, strict=True)
        return Sample(tuple(a - b for a, b in pairs))

    def __format__(self, spec: str) -> str:
        if not math.isfinite(self.mean):
            return "never"
        own = spec.lstrip("+")  # a deviation has no sign
        spread = "" if self.deviation is None else f" ± {self.deviation:{own}}"
        return f"{self.mean:{spec}}{spread}"


class Measured:
    """All results of one paper, backed by a file that need not exist yet."""

    def __init__(self, path: Path) -> None:
        self._path = path
        # None stands for infinity, which JSON cannot represent.
        self._settings: dict[str, dict[str, list[float | None]]] = (
            json.loads(path.read_text("utf-8")) if path.is_file() else {}
        )

    def __contains__(self, setting: str) -> bool:
        return setting in self._settings

    def sample(self, setting: str, figure: str) -> Sample:
        """Return the values of one metric of one setting.

        Raises
        ------
        NotMeasured
            If the file does not have this result.
        """
        try:
            values = self._settings[setting][figure]
        except KeyError as error:
            raise NotMeasured(f"{setting}: {figure}") from error
        return Sample(tuple(math.inf if v is None else v for v in values))

    def minutes(self) -> float:
        """Return the CPU time of all measurements, in minutes."""
        return sum(self.sample(name, _SECONDS).mean for name in self._settings) / 60.0

    def add(self, setting: str, action: Callable[[], Figures]) -> None:
        """Measure a setting, and rewrite the file."""
        start = sum(os.times()[:4])  # CPU time, including child processes
        found = dict(action())
        found[_SECONDS] = [sum(os.times()[:4]) - start]
        self._settings[setting] = {
            name: [_short(value) for value in values] for name, values in found.items()
        }
        lines = (
            f"  {json.dumps(name)}: {json.dumps(figures)}"
            for name, figures in self._settings.items()
        )
        self._path.parent.mkdir(parents=True, exist_ok=True)
        new = self._path.with_suffix(".new")  # for an atomic replacement
        new.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")
        new.replace(self._path)


def _short(value: float) -> float | None:
    return float(f"{value:.{_DIGITS}g}") if math.isfinite(value) else None
