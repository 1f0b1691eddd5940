"""Tells harm from noise: the verdict on each setting, and the exceeded tolerances."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from statistics import stdev
from typing import Literal

from .direction import find_direction, measure_harm
from .effect import (
    Pair,
    compute_mean,
    count_lost_replies,
    explain_missing_value,
    is_before_training,
    pair_last_values,
)
from .measurements import Measurements
from .record import CONTROL, PLAIN

#: The 97.5% quantiles of Student's t, by the least number of seeds that they apply to.
_QUANTILES = {2: 12.71, 3: 4.30, 4: 3.18, 5: 2.78, 6: 2.57, 8: 2.36, 10: 2.26, 20: 2.09}
#: Fractions of a metric's value: a loss that does not count, and the largest one that
#: may hide in the noise unless the metric has a tolerance.
_NEGLIGIBLE = 0.001
_ACCEPTABLE = 0.05
#: The precision of a metric that has converged to 0, relative to its largest value.
_ROUNDING = 1e-6
#: A loss of this many times the control's largest deviation needs no more seeds.
_OBVIOUS = 10.0


@dataclass(frozen=True)
class Verdict:
    """What the runs show about one setting, as a keyword and as a sentence."""

    kind: Literal["worse", "no visible loss", "undecided", "failed"]
    sentence: str


@dataclass(frozen=True)
class _Evidence:
    """The mean difference of one metric, and what it is judged by.

    ``margin`` is half of the 95% confidence interval, and None without several seeds.
    ``progress`` is the range of plain Flower's curve, and None for a single value.
    """

    metric: str
    difference: float
    margin: float | None
    scale: float
    progress: float | None
    is_obvious: bool
    tolerance: float | None

    @property
    def harm(self) -> float:
        return measure_harm(self.metric, self.difference)

    @property
    def exceeds_noise(self) -> bool:
        return self.is_obvious or (self.margin is not None and self.harm > self.margin)

    @property
    def is_worse(self) -> bool:
        return self.exceeds_noise and self.harm > min(
            _NEGLIGIBLE * self.scale, self.acceptable_loss
        )

    @property
    def possible_loss(self) -> float:
        return math.inf if self.margin is None else max(self.harm + self.margin, 0.0)

    @property
    def acceptable_loss(self) -> float:
        return _ACCEPTABLE * self.scale if self.tolerance is None else self.tolerance

    @property
    def shows_training(self) -> bool:
        """Whether a setting that prevents all training would stand out."""
        return self.progress is None or self.progress > 2 * self.possible_loss


def judge_setting(results: Measurements, name: str) -> Verdict:
    """Return whether a setting is worse than plain Flower, as far as the runs show."""
    pairs = results.list_pairs(name)
    if not pairs or any(run.error for run in results.runs[name]):
        return Verdict("failed", f"{name} failed, so its effect is unknown.")
    if lost := count_lost_replies(pairs):
        return Verdict("worse", f"{name} is worse: it {_describe_lost_replies(lost)}.")
    if results.changed_files and results.is_repeatable is False:
        return _leave_open(name, "the runs have not started from the same files")
    metrics = _select_metrics(results)
    missing = {x: why for x in metrics if (why := explain_missing_value(pairs, x))}
    found = [_weigh(results, pairs, x) for x in metrics if x not in missing]
    if worse := [x for x in found if x.is_worse]:
        return Verdict("worse", _describe_loss(name, worse))
    if missing:
        return _leave_open(name, next(iter(missing.values())))
    if not found:
        return _leave_open(name, "the app reports no finite metric after training")
    if pairs[0][0].num_federations > 1:
        return _leave_open(name, "only the script's last federation is compared")
    return _bound_loss(results, name, found)


def list_violations(results: Measurements) -> Iterator[str]:
    """Describe each failed setting, and each tolerance that is not known to hold."""
    for name, runs in results.runs.items():
        if error := next((run.error for run in runs if run.error), None):
            yield f"{name} failed:\n{error}"
    limits = results.match_tolerances()
    for name in results.runs:
        pairs = results.list_pairs(name)
        if name == PLAIN or not (pairs and limits):
            continue
        if lost := count_lost_replies(pairs):
            yield f"{name} {_describe_lost_replies(lost)}, so it passes no tolerance."
        for metric, limit in limits.items():
            if reason := explain_missing_value(pairs, metric):
                yield f"{name}: {reason}, so it cannot pass the tolerance of {limit:g}."
            elif (found := _weigh(results, pairs, metric)).harm > limit:
                yield (
                    f"{name}: {metric} differs by {found.difference:+.3g}, which "
                    f"exceeds the tolerance of {limit:g}. {_describe_noise(found)}"
                )


def _select_metrics(results: Measurements) -> list[str]:
    """Return the metrics that can show the effect of compression."""
    plain = results.runs[PLAIN][0]
    limited = results.match_tolerances()
    # What differs although the models are the same, such as a duration, is no quality.
    unrelated = results.subtract_repetition() if results.is_repeatable else {}
    return [
        metric
        for metric, value in results.effects[PLAIN].metrics.items()
        if math.isfinite(value)
        and not is_before_training(plain, metric)
        and (metric in limited or find_direction(metric) or metric not in unrelated)
    ]


def _weigh(results: Measurements, pairs: list[Pair], metric: str) -> _Evidence:
    values = pair_last_values(pairs, metric)
    gaps = [new - old for old, new in values]
    curve = list(filter(math.isfinite, pairs[0][0].curves[metric].values()))
    scale = max(
        compute_mean(abs(old) for old, _ in values),
        _ROUNDING / _NEGLIGIBLE * max(map(abs, curve), default=0.0),
        math.ulp(1.0),
    )
    is_finite = all(map(math.isfinite, gaps))
    margin = None
    if is_finite and len(gaps) > 1 and not results.has_fixed_seed:
        margin = _compute_margin(results, metric, gaps)
    obvious = max(_OBVIOUS * _find_deviation(results, metric), _ACCEPTABLE * scale)
    return _Evidence(
        metric,
        difference=compute_mean(gaps) if is_finite else math.nan,
        margin=margin,
        scale=scale,
        progress=max(curve) - min(curve) if len(curve) > 1 else None,
        is_obvious=not is_finite
        or all(measure_harm(metric, x) > obvious for x in gaps),
        tolerance=results.match_tolerances().get(metric),
    )


def _compute_margin(results: Measurements, metric: str, gaps: list[float]) -> float:
    """Return half of the confidence interval of the mean difference.

    A few differences can agree by chance, so the control's spread is the minimum. Its
    mean is ignored: a control that is harmed excuses nothing.
    """
    spread = stdev(gaps)
    values = pair_last_values(results.list_pairs(CONTROL), metric)
    noise = [new - old for old, new in values if math.isfinite(new - old)]
    if len(noise) > 1:
        spread = max(spread, stdev(noise))
    quantile = min(value for count, value in _QUANTILES.items() if count <= len(gaps))
    return quantile * spread / math.sqrt(len(gaps))


def _find_deviation(results: Measurements, metric: str) -> float:
    """Return how far the control has moved a metric in any round; inf if unknown."""
    gaps = [
        abs(control.curves.get(metric, {}).get(round_, math.nan) - value)
        for plain, control in results.list_pairs(CONTROL)
        for round_, value in plain.curves.get(metric, {}).items()
    ]
    return max(gaps) if gaps and all(map(math.isfinite, gaps)) else math.inf


def _describe_loss(name: str, worse: list[_Evidence]) -> str:
    """Name the first metric with a large loss, or else the first with any."""
    found = min(
        worse, key=lambda x: (x.harm <= x.acceptable_loss, not find_direction(x.metric))
    )
    if math.isnan(found.difference):
        return f"{name} is worse: {found.metric} is not finite."
    change = f"{found.metric} changes by {found.difference:+.2g}"
    if found.harm < found.scale:
        change += f" ({found.harm / found.scale:.1%} of its value)"
    doubt = "" if find_direction(found.metric) else ", unless this change is welcome"
    return f"{name} is worse{doubt}: {change}, which noise does not explain."


def _bound_loss(results: Measurements, name: str, found: list[_Evidence]) -> Verdict:
    """Judge a setting that is not known to be worse, by the loss that could hide."""
    if any(x.margin is None for x in found):
        advice = "the app fixes its own" if results.has_fixed_seed else "pass --seeds 3"
        text = f"{name}: more seeds are needed to tell a loss from noise; {advice}."
        return Verdict("undecided", text)
    if unclear := [x for x in found if x.possible_loss > x.acceptable_loss]:
        text = f"{name}: more seeds are needed, since {_describe_bound(unclear[0])}."
        return Verdict("undecided", text)
    if not (telling := [x for x in found if x.shows_training]):
        text = (
            f"{name}: more seeds or rounds are needed, since training moves no metric "
            "beyond the noise."
        )
        return Verdict("undecided", text)
    widest = max(telling, key=lambda x: x.possible_loss / x.scale)
    text = f"{name}: no loss is visible; {_describe_bound(widest)}."
    return Verdict("no visible loss", text)


def _describe_bound(found: _Evidence) -> str:
    loss = f"{found.possible_loss:.2g} in {found.metric}"
    return f"a loss of up to {loss} could hide in the noise"


def _describe_noise(found: _Evidence) -> str:
    if math.isnan(found.difference):
        return "A value is not finite."
    if found.exceeds_noise:
        return "That is more than noise explains."
    if found.margin is None:
        return "Without several different seeds, noise may explain that."
    return f"The noise of ±{found.margin:.2g} can explain that; use more seeds."


def _describe_lost_replies(count: int) -> str:
    return f"loses {count} of the replies that plain Flower gets"


def _leave_open(name: str, reason: str) -> Verdict:
    return Verdict("undecided", f"{name} cannot be judged: {reason}.")
