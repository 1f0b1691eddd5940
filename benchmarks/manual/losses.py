"""The stored tasks on which the default misses the README's bound."""

from collections.abc import Mapping
from statistics import fmean
from typing import NamedTuple

from . import comparison, precise
from .fine_tuning import DEFAULT_LINKS, PLAIN_LINKS
from .large_training import EMBEDDING
from .links import format_link
from .results import Results, Settings, format_mean, format_table

#: The bound in the README's opening, in percentage points.
MAX_POINTS_LOST = 0.5
_BY_METHOD = {"method": "default"}, {"method": "plain"}
_BY_FLAG = {"compressed": True}, {"compressed": False}
_BY_LINKS = DEFAULT_LINKS, PLAIN_LINKS
_BY_ROW = {"setting": "default"}, {"setting": "uncompressed"}


class Scores(NamedTuple):
    """How a benchmark stores the accuracies of the default and of its baseline.

    The setting `key` names a task. The `omitted` tasks have no neural network, or no
    score in percent.
    """

    section: str
    sides: tuple[Settings, Settings]
    figure: str = "accuracy"
    key: str = "task"
    omitted: tuple[str, ...] = ()


SCORES = {
    "families-long": Scores("the-three-families", _BY_ROW),
    "whole-runs": Scores("whole-runs", _BY_ROW),
    "comparison": Scores(
        "simpler-methods",
        (comparison.DEFAULT.settings, comparison.PLAIN.settings),
        "quality",
        omitted=("distilgpt2",),
    ),
    "training": Scores("accuracy-and-traffic", _BY_FLAG),
    "short-runs": Scores("short-runs", _BY_LINKS),
    "large-training": Scores(
        "training-large-models", _BY_LINKS, "score", omitted=(EMBEDDING,)
    ),
    "sampled": Scores("sampled-clients", _BY_METHOD),
    "cross-device": Scores("large-fleets", _BY_METHOD),
    "precise": Scores(
        "the-precise-preset", _BY_METHOD, "score", omitted=precise.LOSS_TASKS
    ),
    "tables": Scores(
        "models-on-tables",
        _BY_METHOD,
        omitted=("amounts", "wide", "spectra", "cancer"),
    ),
    "pretrained-cnns": Scores(
        "pretrained-cnns",
        _BY_METHOD,
        "server",
    ),
    "no-feedback": Scores(
        "without-error-feedback",
        ({"uplink": "auto"}, {"uplink": None}),
        key="strategy",
    ),
    "privacy": Scores("local-differential-privacy", _BY_FLAG, key="sensitivity"),
    "secure": Scores("secure-aggregation", _BY_METHOD),
    "tradeoff": Scores("accuracy-against-bytes", _BY_ROW),
}


def list_differences(
    results: Mapping[str, Results],
) -> dict[tuple[str, str], list[float]]:
    """Return the default's differences in points by seed, by benchmark and task."""
    found = {}
    for name, scores in SCORES.items():
        runs = results[name]
        own, plain = (runs.list_values(scores.key, side) for side in scores.sides)
        for task in own:
            if task in plain and task not in scores.omitted:
                common = {} if task is None else {scores.key: task}
                gaps = runs.subtract(scores.figure, *scores.sides, **common)
                found[name, str(task or name)] = gaps
    return found


def list_losses(results: Mapping[str, Results]) -> dict[tuple[str, str], list[float]]:
    """Return the differences that miss the bound, with the largest loss first."""
    rows = sorted(list_differences(results).items(), key=lambda row: fmean(row[1]))
    return {task: gaps for task, gaps in rows if -fmean(gaps) > MAX_POINTS_LOST}


def summarize_losses(results: Mapping[str, Results]) -> str:
    """Return a table of the tasks that miss the bound, and the number of the others."""
    rows = [
        (
            f"`{task}`",
            format_link(name, SCORES[name].section),
            format_mean(gaps, "+.2f"),
        )
        for (name, task), gaps in list_losses(results).items()
    ]
    table = format_table(("Task", "Benchmark", "Difference (pp)"), rows)
    num_others = len(list_differences(results)) - len(rows)
    return (
        f"{table}\nThe other {num_others} stored comparisons lose at most "
        f"{MAX_POINTS_LOST} points.\n"
    )
