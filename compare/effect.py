"""What one setting changes: statistics over pairs of a plain and a compressed run."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import stdev

from .record import SOURCES, RunRecord

_LOWER_IS_BETTER = re.compile(
    r"loss|error|perplexity|\b(err|r?mse|ma[ep]e?|nll|ppl|[wc]er|fid)\b"
)
_HIGHER_IS_BETTER = re.compile(
    r"accuracy|precision|recall|rouge|bleu|dice|reward"
    r"|\b(acc\d*|auc|auroc|f1|m?iou|map|r2|psnr|ssim|ndcg|top\d)\b"
)


@dataclass(frozen=True)
class Difference:
    """A mean over the seeds, and its standard error if there are several."""

    mean: float
    standard_error: float | None


@dataclass(frozen=True)
class Effect:
    """The means over the seeds of one setting. Differences are to plain Flower.

    Attributes
    ----------
    metrics, differences : dict
        The last value of each metric, and its difference.
    worst_client : dict
        The difference for the client whose last value has suffered most.
    ratio, ratio_up, ratio_down, ratio_last_rounds : float
        Compression ratios, the last one of the final quarter of the rounds.
    cpu_seconds, added_cpu_seconds : float
        The CPU time of the server and all clients, and the part that compression adds.
    break_even : float
        The link speed in bit/s below which compression saves time; 0 if it never does.
    saved_seconds : dict
        The time saved on each of the given links.
    """

    num_seeds: int
    metrics: dict[str, float]
    differences: dict[str, Difference]
    worst_client: dict[str, Difference]
    bytes_up: float
    bytes_down: float
    bytes_last_rounds: float
    ratio: float
    ratio_up: float
    ratio_down: float
    ratio_last_rounds: float
    cpu_seconds: float
    added_cpu_seconds: float
    failed_replies: float
    break_even: float
    saved_seconds: dict[str, float]


def compute_effect(
    pairs: Sequence[tuple[RunRecord, RunRecord]],
    links: Mapping[str, tuple[float, float]],
) -> Effect:
    """Summarize pairs of a plain and a compressed run."""

    def average(measure: Callable[[RunRecord], float]) -> tuple[float, float]:
        plain, compressed = zip(*pairs, strict=True)
        return _mean(map(measure, plain)), _mean(map(measure, compressed))

    def subtract(measure: Callable[[RunRecord], float]) -> float:
        before, after = average(measure)
        return after - before

    finals = [(read_last_values(plain), read_last_values(run)) for plain, run in pairs]
    values = {  # a metric that only plain Flower reports counts as NaN
        name: [
            (old[name], new.get(name, math.nan)) for old, new in finals if name in old
        ]
        for name in finals[0][0]
    }
    worst = {
        name: [max(x, key=partial(measure_harm, name)) for x in gaps if x]
        for name in values
        if any(gaps := [_subtract_by_client(name, *pair) for pair in pairs])
    }
    plain_up, up = average(lambda run: sum(call.bytes_up for call in run.calls))
    plain_down, down = average(lambda run: sum(call.bytes_down for call in run.calls))
    plain_last, last = average(
        lambda run: run.count_bytes(run.num_rounds - count_last_rounds(run))
    )
    server_seconds = max(subtract(lambda run: run.seconds["server"]), 0.0)
    delay = server_seconds + subtract(lambda run: run.sum_slowest("seconds"))
    bits_up = -8 * subtract(lambda run: run.sum_slowest("bytes_up"))
    bits_down = -8 * subtract(lambda run: run.sum_slowest("bytes_down"))
    return Effect(
        num_seeds=len(pairs),
        metrics={name: _mean(new for _, new in x) for name, x in values.items()},
        differences={
            name: _summarize([new - old for old, new in x])
            for name, x in values.items()
        },
        worst_client={name: _summarize(x) for name, x in worst.items()},
        bytes_up=up,
        bytes_down=down,
        bytes_last_rounds=last,
        ratio=(plain_up + plain_down) / (up + down),
        ratio_up=plain_up / up,
        ratio_down=plain_down / down,
        ratio_last_rounds=plain_last / last,
        cpu_seconds=_mean(sum(run.seconds.values()) for _, run in pairs),
        added_cpu_seconds=server_seconds + subtract(lambda run: run.seconds["mod"]),
        failed_replies=_mean(len(run.failures) + run.num_rejected for _, run in pairs),
        break_even=max(0.0, bits_up + bits_down) / max(delay, 1e-3),
        saved_seconds={
            name: bits_up / speed_up + bits_down / speed_down - delay
            for name, (speed_up, speed_down) in links.items()
        },
    )


def count_last_rounds(run: RunRecord) -> int:
    """Return the number of rounds that show the ratio of a longer run."""
    return max(run.num_rounds // 4, 1)


def read_last_values(run: RunRecord) -> dict[str, float]:
    """Return the last value of each metric, ordered by source and name."""
    curves = run.compute_curves()
    names = sorted(curves, key=lambda name: (SOURCES.index(name.split()[0]), name))
    return {name: curves[name][max(curves[name])] for name in names}


def find_direction(metric: str) -> int:
    """Return 1 if a metric's name says that higher is better, -1 if lower, else 0."""
    words = metric.lower().replace("_", " ")
    if _LOWER_IS_BETTER.search(words):
        return -1
    return 1 if _HIGHER_IS_BETTER.search(words) else 0


def measure_harm(metric: str, difference: float) -> float:
    """Return by how much a metric got worse; without a direction, any change counts."""
    if math.isnan(difference):
        return math.inf
    direction = find_direction(metric)
    return -direction * difference if direction else abs(difference)


def compute_standard_error(values: Sequence[float]) -> float:
    """Return the standard error of the mean of two or more values."""
    if not all(map(math.isfinite, values)):
        return math.nan
    return stdev(values) / math.sqrt(len(values))


def _subtract_by_client(name: str, *pair: RunRecord) -> list[float]:
    old, new = (
        {call.client: call.metrics[name] for call in run.calls if name in call.metrics}
        for run in pair
    )
    return [new[client] - old[client] for client in old if client in new]


def _summarize(values: Sequence[float]) -> Difference:
    error = compute_standard_error(values) if len(values) > 1 else None
    return Difference(_mean(values), error)


def _mean(values: Iterable[float]) -> float:
    """Return the mean; unlike ``fmean``, also of opposite infinities."""
    numbers = list(values)
    return sum(numbers) / len(numbers)
