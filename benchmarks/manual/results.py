"""A benchmark of the manual, and the file with its runs' policy and figures."""

import json
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

from fl_lowrank.compare.intervals import compute_standard_error
from fl_lowrank.runtime.version import VERSION

from .policy import (
    Policy,
    Setup,
    describe_default_run,
    list_changes,
    merge_policies,
    resolve_policy,
)

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "docs" / "results"
#: The release without its patch number, which changes no default.
RELEASE = VERSION.rpartition(".")[0]
#: The seeds that are reported. Defaults and baselines are tuned on seeds below 100.
SEEDS = range(100, 105)
TIMES = "\N{MULTIPLICATION SIGN}"

type Settings = Mapping[str, Any]
type Figures = Mapping[str, float]
#: A run as its file stores it: settings, figures, minutes, and any earlier release.
type Run = dict[str, Any]


@dataclass(frozen=True)
class Benchmark:
    """A list of runs, and the Markdown table that shows their figures.

    Attributes
    ----------
    runs : Sequence[Settings]
        The keyword arguments of ``measure`` for each run, as JSON can store them.
    needs_idle_machine : bool
        Whether a run measures wall time or uses all cores, so that it must run alone.
    describe : callable
        Takes a run's keyword arguments, and returns its `Setup`; None for plain Flower.
    """

    measure: Callable[..., Figures]
    runs: Sequence[Settings]
    tabulate: Callable[[Results], str]
    needs_idle_machine: bool = False
    describe: Callable[..., Setup | None] = describe_default_run

    def is_default(self, settings: Settings) -> bool:
        """Return whether a run compresses with the default settings."""
        setup = self.describe(**settings)
        return setup is not None and setup.is_default


class Results:
    """The stored runs of a benchmark.

    A run is *outdated* if today's policy differs from the one that the file records.
    An outdated run of an earlier release stays until it is measured again, and is
    marked with that release. Any other outdated run goes when the file is written.
    """

    def __init__(self, path: Path, benchmark: Benchmark) -> None:
        self._path, self._wanted = path, benchmark.runs
        self._benchmark = benchmark
        self._policies: list[tuple[Setup | None, Policy]] = []
        stored = json.loads(path.read_text("utf-8")) if path.is_file() else {}
        #: The values that the file records.
        self.recorded: Policy = stored.get("policy", {})
        #: The release that has measured the newest run.
        self.release: str = stored.get("release", RELEASE)
        self._runs = [
            x for x in stored.get("runs", ()) if x["settings"] in self._wanted
        ]

    def _is_current(self, run: Run) -> bool:
        policy = self._resolve_policy(run["settings"])
        return "release" not in run and not list_changes(self.recorded, policy)

    def _get_release(self, run: Run) -> str:
        return str(run.get("release", self.release))

    def _list_valid_runs(self) -> list[Run]:
        """Return the current runs, and the outdated ones of earlier releases."""
        runs = (
            run if self._is_current(run) else {**run, "release": self._get_release(run)}
            for run in self._runs
        )
        return [run for run in runs if run.get("release") != RELEASE]

    def _resolve_policy(self, settings: Settings) -> Policy:
        """Return today's policy of a run; runs with equal setups share one."""
        setup = self._benchmark.describe(**settings)
        for known, policy in self._policies:
            if known == setup:
                return policy
        self._policies.append((setup, resolve_policy(setup)))
        return self._policies[-1][1]

    @property
    def policy(self) -> Policy:
        """Today's policy of all runs, including the missing ones."""
        return merge_policies(map(self._resolve_policy, self._wanted))

    def list_missing(self) -> list[Settings]:
        """Return the settings of the runs that are outdated, or were never measured."""
        measured = [run["settings"] for run in self._runs if self._is_current(run)]
        return [settings for settings in self._wanted if settings not in measured]

    @property
    def is_complete(self) -> bool:
        """Whether all runs are stored, with today's policy or an earlier release's."""
        return len(self._list_valid_runs()) == len(self._wanted)

    def add(self, settings: Settings, figures: Figures, minutes: float) -> None:
        """Add a run in place of an earlier one, and rewrite the file."""
        short = {name: float(f"{value:.6g}") for name, value in figures.items()}
        run = {"settings": settings, "figures": short, "minutes": round(minutes, 2)}
        others = [x for x in self._list_valid_runs() if x["settings"] != settings]
        self.release = RELEASE
        self._write([*others, run])

    def save(self) -> None:
        """Write the valid runs with today's policy, which may have new constants."""
        self._write(self._list_valid_runs())

    def _write(self, runs: Iterable[Run]) -> None:
        self._runs = sorted(runs, key=lambda run: self._wanted.index(run["settings"]))
        self.recorded = self.policy
        groups = (f"{json.dumps(x)}: {json.dumps(y)}" for x, y in self.recorded.items())
        head, rows = ",\n".join(groups), ",\n".join(map(json.dumps, self._runs))
        text = (
            f'{{"release": "{self.release}",\n'
            f'"policy": {{\n{head}\n}},\n"runs": [\n{rows}\n]}}\n'
        )
        new = self._path.with_suffix(".new")
        new.write_text(text, "utf-8", newline="\n")
        new.replace(self._path)

    def select(self, figure: str, **settings: object) -> list[float]:
        """Return a figure of all runs with these settings, in the order of the runs."""
        return [run["figures"][figure] for run in self._find_runs(settings)]

    def list_values(self, key: str, settings: Settings) -> list[Any]:
        """Return a setting's distinct values among the runs with these settings."""
        values = (run["settings"].get(key) for run in self._find_runs(settings))
        return list(dict.fromkeys(values))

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

    def count_minutes(self) -> float:
        """Return the total duration of the runs."""
        return sum(run["minutes"] for run in self._runs)

    def _find_runs(self, settings: Settings) -> list[Run]:
        return [x for x in self._runs if x["settings"].items() >= settings.items()]


def pair_runs(runs: Iterable[Settings]) -> list[Settings]:
    """Return each run twice: without compression, and with the defaults."""
    return [{**run, "compressed": flag} for run in runs for flag in (False, True)]


def format_mean(values: Sequence[float], spec: str) -> str:
    """Format the mean of some values, and its standard error if there are several."""
    if len(values) == 1:
        return f"{values[0]:{spec}}"
    error = compute_standard_error(values)
    return f"{fmean(values):{spec}} ± {error:{spec.lstrip('+')}}"


def format_table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Format a Markdown table."""
    lines = [" | ".join(map(str, row)) for row in (headings, *rows)]
    head, *body = (f"| {line} |\n" for line in lines)
    return head + "|---" * len(headings) + "|\n" + "".join(body)
