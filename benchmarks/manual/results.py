"""A benchmark of the manual, and the file with its runs' settings and figures."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any, TypeAlias

from fl_lowrank import defaults
from fl_lowrank.compare.effect import compute_standard_error
from fl_lowrank.model.shards import shard_bytes
from fl_lowrank.strategies import Compressed

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "docs" / "results"
#: The seeds that are reported. Defaults and baselines are tuned on seeds below 100.
SEEDS = range(100, 105)
TIMES = "\N{MULTIPLICATION SIGN}"

Settings: TypeAlias = Mapping[str, Any]
Figures: TypeAlias = Mapping[str, float]


@dataclass(frozen=True)
class Benchmark:
    """A list of runs, and the Markdown table that shows their figures.

    Attributes
    ----------
    runs : Sequence[Settings]
        The keyword arguments of ``measure`` for each run, as JSON can store them.
    needs_idle_machine : bool
        Whether a run measures wall time, so that no other may run beside it.
    """

    measure: Callable[..., Figures]
    runs: Sequence[Settings]
    tabulate: Callable[[Results], str]
    needs_idle_machine: bool = False


def describe_defaults() -> dict[str, Any]:
    """Return the defaults of `Compressed`, on which every result depends."""
    parameters = inspect.signature(Compressed.__init__).parameters.values()
    return {
        "arguments": {
            p.name: repr(p.default) for p in parameters if p.default != p.empty
        },
        "compressors": {
            name: value
            for name, value in vars(defaults).items()
            if name.isupper() and "LINK" in name
        },
        "shard_bytes": shard_bytes(),
    }


class Results:
    """The stored runs of a benchmark, if they were measured with today's defaults."""

    def __init__(self, path: Path, wanted: Sequence[Settings]) -> None:
        self._path, self._wanted = path, wanted
        stored = json.loads(path.read_text("utf-8")) if path.is_file() else {}
        runs = stored["runs"] if stored.get("defaults") == describe_defaults() else []
        self._runs = [run for run in runs if run["settings"] in wanted]

    def list_missing(self) -> list[Settings]:
        """Return the settings of the runs that have yet to be measured."""
        measured = [run["settings"] for run in self._runs]
        return [settings for settings in self._wanted if settings not in measured]

    def add(self, settings: Settings, figures: Figures, minutes: float) -> None:
        """Add a run, and rewrite the file."""
        short = {name: float(f"{value:.6g}") for name, value in figures.items()}
        run = {"settings": settings, "figures": short, "minutes": round(minutes, 2)}
        self._runs.append(run)
        self._runs.sort(key=lambda run: self._wanted.index(run["settings"]))
        head, rows = json.dumps(describe_defaults()), map(json.dumps, self._runs)
        text = f'{{"defaults": {head},\n"runs": [\n' + ",\n".join(rows) + "\n]}\n"
        new = self._path.with_suffix(".new")
        new.write_text(text, "utf-8", newline="\n")
        new.replace(self._path)

    def select(self, figure: str, **settings: object) -> list[float]:
        """Return a figure of all runs with these settings, in the order of the runs."""
        runs = (r for r in self._runs if r["settings"].items() >= settings.items())
        return [run["figures"][figure] for run in runs]

    def average(self, figure: str, **settings: object) -> float:
        """Return the mean of a figure over all runs with these settings."""
        return fmean(self.select(figure, **settings))

    def subtract(
        self, figure: str, own: Settings, baseline: Settings, **common: object
    ) -> list[float]:
        """Return each run's figure minus that of its paired run of the baseline."""
        sides = (self.select(figure, **common, **side) for side in (own, baseline))
        return [a - b for a, b in zip(*sides, strict=True)]

    def subtract_plain(self, figure: str, **settings: object) -> list[float]:
        """Return each compressed run's figure minus that of its uncompressed run."""
        return self.subtract(
            figure, {"compressed": True}, {"compressed": False}, **settings
        )

    def divide(
        self,
        figures: Collection[str],
        baseline: Settings,
        own: Settings,
        **common: object,
    ) -> float:
        """Return the sum of some figures of a baseline, over that of other runs."""
        numerator, denominator = (
            sum(self.average(name, **common, **side) for name in figures)
            for side in (baseline, own)
        )
        return numerator / denominator

    def compute_ratio(self, *figures: str, **settings: object) -> float:
        """Return the sum of some figures without compression, over that with it."""
        return self.divide(
            figures, {"compressed": False}, {"compressed": True}, **settings
        )

    def compute_break_even(self, *times: str, **settings: object) -> float:
        """Return the Mbit/s at which the transfer time saved equals the time added."""
        sizes, seconds = (
            sum(fmean(self.subtract_plain(name, **settings)) for name in names)
            for names in (("up", "down"), times)
        )
        return -8e-6 * sizes / seconds

    def format_ratios(self, **settings: object) -> list[str]:
        """Return the compression ratios of the uplink, the downlink and both."""
        directions = ("up",), ("down",), ("up", "down")
        return [f"{self.compute_ratio(*x, **settings):.0f}{TIMES}" for x in directions]

    @property
    def minutes(self) -> float:
        """The total duration of the runs."""
        return sum(run["minutes"] for run in self._runs)


def pair_runs(runs: Iterable[Settings]) -> list[Settings]:
    """Return each run twice: without compression, and with the defaults."""
    return [{**run, "compressed": flag} for run in runs for flag in (False, True)]


def format_mean(values: Sequence[float], spec: str) -> str:
    """Format the mean of some values, and its standard error."""
    error = compute_standard_error(values)
    return f"{fmean(values):{spec}} ± {error:{spec.lstrip('+')}}"


def format_table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Format a Markdown table."""
    lines = [" | ".join(map(str, row)) for row in (headings, *rows)]
    head, *body = (f"| {line} |\n" for line in lines)
    return head + "|---" * len(headings) + "|\n" + "".join(body)
