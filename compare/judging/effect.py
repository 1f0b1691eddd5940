"""What one setting changes: statistics over pairs of a plain and a compressed run."""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from fl_lowrank.strategies.reporting.formatting import NOTABLE_NETWORK_SHARE

from ..intervals import compute_standard_error
from ..record import SOURCES, RunRecord
from .direction import measure_harm

#: A plain run, and a compressed one with the same seed.
type Pair = tuple[RunRecord, RunRecord]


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
        Each metric in the last round in which plain Flower reports it, and its
        difference. The difference is NaN if it has not been measured.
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
    ratio_network : float
        The estimated ratio in a deployment, with Flower's overhead on both sides.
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
    ratio_network: float = math.nan

    @property
    def has_notable_overhead(self) -> bool:
        """Whether a report must give the ratio on the network too."""
        return bool(self.ratio_network < NOTABLE_NETWORK_SHARE * self.ratio)


def compute_effect(
    pairs: Sequence[Pair],
    links: Mapping[str, tuple[float, float]],
    *,
    has_fixed_seed: bool = False,
    directions: Mapping[str, str] | None = None,
) -> Effect:
    """Summarize pairs of runs; repetitions of one seed have no standard error."""

    def average(measure: Callable[[RunRecord], float]) -> tuple[float, float]:
        plain, compressed = zip(*pairs, strict=True)
        return compute_mean(map(measure, plain)), compute_mean(map(measure, compressed))

    def subtract(measure: Callable[[RunRecord], float]) -> float:
        before, after = average(measure)
        return after - before

    def summarize(name: str, gaps: Sequence[float]) -> Difference:
        if is_before_training(pairs[0][0], name):
            return Difference(math.nan, None)
        has_error = len(gaps) > 1 and not has_fixed_seed
        return Difference(
            compute_mean(gaps), compute_standard_error(gaps) if has_error else None
        )

    values = {x: pair_last_values(pairs, x) for x in read_last_values(pairs[0][0])}
    worst = {
        name: [
            max(x, key=partial(measure_harm, name, declared=directions))
            for x in gaps
            if x
        ]
        for name in values
        if any(gaps := [_subtract_by_client(name, *pair) for pair in pairs])
    }
    plain_up, up = average(lambda run: sum(call.bytes_up for call in run.calls))
    plain_down, down = average(lambda run: sum(call.bytes_down for call in run.calls))
    plain_last, last = average(
        lambda run: run.count_bytes(run.num_rounds - count_last_rounds(run))
    )
    plain_overhead, overhead = average(lambda run: sum(c.overhead for c in run.calls))
    server_seconds = max(subtract(lambda run: run.seconds["server"]), 0.0)
    delay = server_seconds + subtract(lambda run: run.sum_slowest("seconds"))
    bits_up = -8 * subtract(lambda run: run.sum_slowest("bytes_up"))
    bits_down = -8 * subtract(lambda run: run.sum_slowest("bytes_down"))
    return Effect(
        num_seeds=len(pairs),
        metrics={name: compute_mean(new for _, new in x) for name, x in values.items()},
        differences={
            name: summarize(name, [new - old for old, new in x])
            for name, x in values.items()
        },
        worst_client={name: summarize(name, x) for name, x in worst.items()},
        bytes_up=up,
        bytes_down=down,
        bytes_last_rounds=last,
        ratio=(plain_up + plain_down) / (up + down),
        ratio_up=plain_up / up,
        ratio_down=plain_down / down,
        ratio_last_rounds=plain_last / last,
        cpu_seconds=compute_mean(sum(run.seconds.values()) for _, run in pairs),
        added_cpu_seconds=server_seconds + subtract(lambda run: run.seconds["mod"]),
        failed_replies=compute_mean(
            len(run.failures) + run.num_rejected for _, run in pairs
        ),
        break_even=max(0.0, bits_up + bits_down) / max(delay, 1e-3),
        saved_seconds={
            name: bits_up / speed_up + bits_down / speed_down - delay
            for name, (speed_up, speed_down) in links.items()
        },
        ratio_network=(plain_up + plain_down + plain_overhead) / (up + down + overhead),
    )


def count_last_rounds(run: RunRecord) -> int:
    """Return the number of rounds that show the ratio of a longer run."""
    return max(run.num_rounds // 4, 1)


def read_last_values(run: RunRecord) -> dict[str, float]:
    """Return the last value of each metric, ordered by source and name."""
    curves = run.curves
    names = sorted(curves, key=lambda name: (SOURCES.index(name.split()[0]), name))
    return {name: curves[name][max(curves[name])] for name in names}


def pair_last_values(pairs: Sequence[Pair], metric: str) -> list[tuple[float, float]]:
    """Return plain Flower's last values, each with its pair's value of that round.

    A value that the compressed run lacks is NaN.
    """
    values = []
    for plain, run in pairs:
        if curve := plain.curves.get(metric):
            last = max(curve)
            values.append((curve[last], run.curves.get(metric, {}).get(last, math.nan)))
    return values


def is_before_training(run: RunRecord, metric: str) -> bool:
    """Return whether a metric's last value precedes the first aggregation."""
    first_round = 2 if metric.startswith("train ") else 1
    return run.num_rounds > 0 and max(run.curves[metric]) < first_round


def explain_missing_value(pairs: Sequence[Pair], metric: str) -> str | None:
    """Return why the effect on a metric has not been measured, or None if it has."""
    if metric not in pairs[0][0].curves:
        return f"{metric} is not reported with every seed"
    for plain, run in pairs:
        if metric not in plain.curves:
            continue
        if is_before_training(plain, metric):
            return f"{metric} is only reported before the global model is trained"
        if (last := max(plain.curves[metric])) not in run.curves.get(metric, {}):
            return f"{metric} is missing in round {last}, where plain Flower reports it"
    return None


def count_lost_replies(pairs: Sequence[Pair]) -> int:
    """Count the replies that only compressed runs lose, over all seeds.

    A request that fails, is sent again and is then answered has lost nothing.
    """
    count = 0
    for plain, run in pairs:
        expected, excused = _count_outcomes(plain)
        answered, failed = _count_outcomes(run)
        lost = (failed & (expected - answered)).total()
        # If the runs sample different clients, only the totals can be compared.
        added = (failed - answered).total() - excused.total()
        count += max(lost, added) + max(run.num_rejected - plain.num_rejected, 0)
    return count


def _count_outcomes(run: RunRecord) -> tuple[Counter[object], Counter[object]]:
    """Count the answered and the failed calls, by round, client and kind."""
    answered = Counter[object](call.key for call in run.calls if not call.failure)
    return answered, Counter(call.key for call in run.calls if call.failure)


def _subtract_by_client(name: str, *pair: RunRecord) -> list[float]:
    """Return each client's difference in the last round that has both its values."""
    old, new = (
        {(x.round, x.client): x.metrics[name] for x in run.calls if name in x.metrics}
        for run in pair
    )
    return list({key[1]: new[key] - old[key] for key in old if key in new}.values())


def compute_mean(values: Iterable[float]) -> float:
    """Return the mean; unlike ``fmean``, also of opposite infinities."""
    numbers = list(values)
    return sum(numbers) / len(numbers)
