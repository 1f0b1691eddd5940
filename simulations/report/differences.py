"""Each setting's difference to uncompressed training, paired by seed.

Runs with one seed share their partition, initial model and sampled clients. Their
difference therefore varies much less than the accuracy does between seeds.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from fl_lowrank.compare.effect import compute_standard_error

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


def find_baseline(summary: Summary, summaries: Sequence[Summary]) -> Summary | None:
    """Return the row with the uplink ``identity()`` that a row is compared with.

    Of several such rows, only those count that differ in nothing but compression.
    """
    candidates = [s for s in summaries if s.settings.get("uplink") == IDENTITY]
    if len(candidates) > 1:
        candidates = [s for s in candidates if _trains_alike(s, summary)]
    return max(candidates, key=lambda s: s.is_uncompressed, default=None)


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
