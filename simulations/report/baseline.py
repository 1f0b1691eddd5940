"""The stored baseline: the default task, trained by plain Flower.

The files in ``experiments/uncompressed`` are the results of
``fl-lowrank simulate --uplink none``.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from ..config import ADDED_KEYS, LIMIT_KEYS
from ..storage.results import DURATION_SETTINGS, RunFolder, changed_settings
from .summary import Summary, read_summary

NAME = "plain Flower"
SOURCE = "a stored run of fl-lowrank simulate --uplink none."
_FOLDER = Path(__file__).parents[1] / "experiments" / "uncompressed"
#: Compression settings: only these may differ between a run and the baseline.
COMPRESSION_SETTINGS = {
    "uplink",
    "feedback",
    "memory",
    "downlink",
    "preset",
    "initial-model",
    "max-norm",
    "evict-after",
    *LIMIT_KEYS,
    "limited-fraction",
}


def baseline_of(summaries: Sequence[Summary]) -> Summary | None:
    """Return the stored baseline, or None unless it is comparable with every run."""
    baseline = read_summary(NAME, [RunFolder(_FOLDER)])
    plain = ADDED_KEYS | baseline.config["run_config"]
    for summary in summaries:
        settings = summary.settings
        differences = set(changed_settings(plain, settings)) - DURATION_SETTINGS
        if (
            not settings
            or summary.config.get("earlier")
            or summary.num_clients != baseline.num_clients
            or summary.num_rounds > baseline.num_rounds
            or not differences - {"max-norm"}  # which plain Flower ignores
            or not differences <= COMPRESSION_SETTINGS
        ):
            return None
    # The learning rate is constant, so a shorter run is a prefix of a longer one.
    last = max(summary.num_rounds for summary in summaries)
    rounds = tuple(entry for entry in baseline.runs[0] if entry["round"] <= last)
    config = {**baseline.config, "run_config": {**plain, "num-rounds": last}}
    return replace(baseline, runs=(rounds,), config=config)
