"""Each setting's difference to a baseline, paired by seed.

Runs with one seed share their partition, initial model and sampled clients. Their
difference therefore varies much less than the accuracy does between seeds.
"""

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from statistics import stdev

from fl_lowrank.compare.intervals import compute_margin, compute_standard_error
from fl_lowrank.errors import CompressionError
from fl_lowrank.parsing.templates import parse_template

from ..config import Settings
from ..errors import SimulationError
from ..storage.results import DURATION_SETTINGS, changed_settings, stored_settings
from .baseline import COMPRESSION_SETTINGS
from .summary import IDENTITY, Summary


@dataclass(frozen=True)
class Difference:
    """A metric minus the baseline's, for each seed that both have."""

    by_seed: Sequence[float]

    @property
    def mean(self) -> float:
        """The mean over the seeds."""
        return sum(self.by_seed) / len(self.by_seed)

    @property
    def standard_error(self) -> float | None:
        """The standard error of the mean; None for one seed, or a diverged loss."""
        if len(self.by_seed) < 2 or not math.isfinite(self.mean):
            return None
        return compute_standard_error(self.by_seed)

    @property
    def interval(self) -> tuple[float, float] | None:
        """The 95% confidence interval of the mean by Student's t, if it has one."""
        if self.standard_error is None:
            return None
        margin = compute_margin(stdev(self.by_seed), len(self.by_seed))
        return self.mean - margin, self.mean + margin


def choose_baseline(summaries: Sequence[Summary], name: str) -> list[Summary]:
    """Mark the rows that ``--baseline`` names, by their name, method or uplink."""
    spellings = {name}
    with suppress(SimulationError):
        spellings.add(Settings.converted("uplink", name))
    with suppress(CompressionError):
        spellings.add(str(parse_template(name)))
    for list_names in (
        lambda row: (row.name, row.label),
        lambda row: (row.fit.method, row.method_name) if row.fit else (),
        lambda row: (row.facets.parts[0], row.method_name, row.settings.get("uplink")),
    ):
        chosen = [bool(name and spellings & {*list_names(row)}) for row in summaries]
        if any(chosen):
            pairs = zip(summaries, chosen, strict=True)
            return [replace(row, chosen_as=name) if x else row for row, x in pairs]
    methods = dict.fromkeys(row.fit.method for row in summaries if row.fit)
    choices = "; ".join([*methods, *(row.name for row in summaries)])
    raise SimulationError(
        f"--baseline: no row is called {name!r}; choose from {choices}."
    )


def find_baseline(summary: Summary, summaries: Sequence[Summary]) -> Summary | None:
    """Return the row that a row is compared with: a chosen one, or ``identity()``.

    Of several such rows, only those count that differ in nothing but compression. A
    method with several sizes is compared at the row's size.
    """
    candidates = _list_baselines(summaries)
    if len(candidates) > 1:
        if summary.chosen_as:
            return summary
        candidates = [s for s in candidates if _trains_alike(s, summary)]
        size = summary.fit.target if summary.fit else None
        candidates = [s for s in candidates if s.fit is None or s.fit.target == size]
    sweep = summary.facets.sweep
    return max(
        candidates,
        key=lambda s: s.facets.sweep == sweep if s.chosen_as else s.is_uncompressed,
        default=None,
    )


def name_baseline(summaries: Sequence[Summary]) -> str:
    """Return what the headers call the rows of `find_baseline`, which must exist."""
    first, *others = _list_baselines(summaries)
    if not others and (first.renamed_from or first.chosen_as):
        return first.name
    return first.method_name or first.chosen_as or IDENTITY


def _list_baselines(summaries: Sequence[Summary]) -> list[Summary]:
    chosen = [s for s in summaries if s.chosen_as]
    return chosen or [s for s in summaries if s.settings.get("uplink") == IDENTITY]


def _trains_alike(baseline: Summary, row: Summary) -> bool:
    if not row.settings or row.num_clients != baseline.num_clients:
        return False
    keys = changed_settings(*(stored_settings(s.config) for s in (baseline, row)))
    return set(keys) <= COMPRESSION_SETTINGS | DURATION_SETTINGS


def subtract_baseline(
    summary: Summary, summaries: Sequence[Summary], metric: str
) -> Difference | None:
    """Return a row's difference to its baseline; accuracies are in percentage points.

    The result is None for a baseline itself, and unless both rows have the metric for a
    common seed, on one dataset and after the same rounds.
    """
    baseline = find_baseline(summary, summaries)
    if baseline is None or baseline is summary:
        return None
    if (
        summary.averaged_rounds != baseline.averaged_rounds
        or summary.settings.get("dataset") != baseline.settings.get("dataset")
        or not (summary.has_metric(metric) and baseline.has_metric(metric))
    ):
        return None
    own, plain = (
        dict(zip(row.seeds, row.read_results(metric).tolist(), strict=False))
        for row in (summary, baseline)
    )
    factor = 1 if metric == "loss" else 100
    by_seed = [factor * (own[seed] - plain[seed]) for seed in own if seed in plain]
    return Difference(by_seed) if by_seed else None
