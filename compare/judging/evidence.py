"""Tells the effect of a setting on one metric from noise."""

import math
from dataclasses import dataclass, replace
from fractions import Fraction
from itertools import chain, pairwise
from statistics import stdev
from typing import Self

from ..intervals import compute_margin
from ..record import CONTROL
from .direction import find_direction, is_score, is_training_metric, measure_harm
from .effect import Pair, compute_mean, pair_last_values
from .measurements import Measurements
from .units import Unit, choose_unit

#: Fractions of a metric's value: a loss that does not count, and the largest one that
#: may hide in the noise unless the metric has a tolerance.
_NEGLIGIBLE = 0.001
_ACCEPTABLE = 0.05
#: Without a tolerance, only a loss above these fractions is called "worse".
_MATTERS_IN_EVALUATION = 0.01
_MATTERS_IN_TRAINING = 0.05
#: The precision of a metric that has converged to 0, relative to its largest value.
_ROUNDING = 1e-6
#: A loss of this many times the control's largest deviation needs no more seeds.
_OBVIOUS = 10.0
#: If the control has not moved a metric, only a collapse is obvious: a share must lose
#: this much of its range, and a count this much of its largest value.
_COLLAPSE_OF_SHARE = 0.15
_COLLAPSE_OF_COUNT = 1 / 3
#: A difference below this fraction of a metric comes from the rounding of a mean.
_MEAN_ROUNDING = 1e-12


@dataclass(frozen=True)
class Evidence:
    """The mean difference of one metric, and what it is judged by.

    Attributes
    ----------
    value, scale : float
        Plain Flower's result, and the positive size that fractions refer to.
    num_seeds : int
        The number of pairs of runs that report the metric.
    margin : float, optional
        Half of the 95% confidence interval; None without several seeds.
    progress : float
        By how much plain Flower improves the metric, beyond the scatter of its curves.
    control_deviation : float
        How far the noise control has moved the metric in any round; inf if unknown.
    """

    metric: str
    direction: int
    tolerance: float | None
    value: float
    scale: float
    unit: Unit
    num_seeds: int
    difference: float
    harm: float
    margin: float | None
    progress: float
    is_obvious: bool
    control_deviation: float

    @property
    def measures_quality(self) -> bool:
        """Whether the metric is known to rate the model, unlike a learning rate."""
        return self.direction != 0 or self.tolerance is not None

    @property
    def exceeds_noise(self) -> bool:
        """Whether noise cannot explain the loss."""
        return self.is_obvious or (self.margin is not None and self.harm > self.margin)

    @property
    def has_measurable_loss(self) -> bool:
        """Whether the loss is neither noise nor negligible."""
        negligible = min(_NEGLIGIBLE * self.scale, self.acceptable_loss)
        return self.exceeds_noise and self.harm > negligible

    @property
    def matters(self) -> bool:
        """Whether the loss is large enough to choose another setting, if it is real."""
        if self.tolerance is not None:
            return self.harm > self.tolerance
        if not self.direction:  # a finite change may be a gain
            return math.isnan(self.difference)
        return self.is_large

    @property
    def is_large(self) -> bool:
        """Whether the loss, or the change without a direction, is worth naming."""
        if is_training_metric(self.metric):
            return self.harm > _MATTERS_IN_TRAINING * self.scale
        return self.harm > _MATTERS_IN_EVALUATION * self.scale

    @property
    def is_alarming(self) -> bool:
        """Whether the loss is unacceptable if it is real, and unlike the control's."""
        usual = 2 * self.control_deviation if self.control_deviation < math.inf else 0.0
        return self.matters and self.harm > max(self.acceptable_loss, usual)

    @property
    def possible_loss(self) -> float:
        """The largest loss within the confidence interval."""
        return math.inf if self.margin is None else max(self.harm + self.margin, 0.0)

    @property
    def acceptable_loss(self) -> float:
        """The largest possible loss of a setting that is cleared."""
        return _ACCEPTABLE * self.scale if self.tolerance is None else self.tolerance

    @property
    def shows_training(self) -> bool:
        """Whether a setting that prevents all training would stand out."""
        hidden = max(2 * self.possible_loss, _NEGLIGIBLE * self.scale)
        return self.measures_quality and self.progress > hidden

    @property
    def has_improved(self) -> bool:
        """Whether plain Flower improves the metric, whatever the setting does."""
        return self.measures_quality and self.progress > _NEGLIGIBLE * self.scale

    def is_negligible(self, amount: float) -> bool:
        """Return whether an amount is only rounding, or too small to be shown."""
        is_rounding = abs(amount) <= _MEAN_ROUNDING * self.scale
        return is_rounding or self.unit.is_negligible(amount)

    def extrapolate(self, factor: float) -> Self:
        """Return the evidence of ``factor`` times the seeds, with the same spread."""
        if self.margin is None:
            return self
        count = round(factor * self.num_seeds)
        spread = self.margin / compute_margin(1.0, self.num_seeds)
        return replace(self, num_seeds=count, margin=compute_margin(spread, count))


def weigh_metric(results: Measurements, pairs: list[Pair], metric: str) -> Evidence:
    """Return what pairs of runs show about a metric that both runs report."""
    values = pair_last_values(pairs, metric)
    gaps = [new - old for old, new in values]
    curves = [
        [value for _, value in sorted(curve.items()) if math.isfinite(value)]
        for plain, _ in pairs
        if (curve := plain.curves.get(metric))
    ]
    scale = max(
        compute_mean(abs(old) for old, _ in values),
        _ROUNDING / _NEGLIGIBLE * max(map(abs, curves[0]), default=0.0),
        math.ulp(1.0),
    )
    is_finite = all(map(math.isfinite, gaps))
    difference = compute_mean(gaps) if is_finite else math.nan
    margin = None
    if is_finite and len(gaps) > 1 and not results.has_fixed_seed:
        margin = compute_margin(_measure_spread(results, metric, gaps), len(gaps))
    direction = find_direction(metric, results.directions)
    signs = [direction] if direction else [1, -1]
    least_harm = min(measure_harm(metric, gap, results.directions) for gap in gaps)
    deviation = _find_deviation(results, metric)
    obvious = max(_OBVIOUS * deviation, _ACCEPTABLE * scale)
    if deviation <= _MEAN_ROUNDING * scale:  # which says nothing about the noise
        obvious = max(obvious, _measure_collapse(metric, [*chain(*curves)]))
    return Evidence(
        metric,
        direction,
        tolerance=results.match_tolerances().get(metric),
        value=compute_mean(old for old, _ in values),
        scale=scale,
        unit=choose_unit(results, metric),
        num_seeds=len(gaps),
        difference=difference,
        harm=measure_harm(metric, difference, results.directions),
        margin=margin,
        progress=max(_measure_progress(curves, sign) for sign in signs),
        is_obvious=not is_finite or least_harm > obvious,
        control_deviation=deviation,
    )


def _measure_collapse(metric: str, values: list[float]) -> float:
    """Return the loss that one test sample cannot explain, from plain Flower's values.

    Any metric without negative values may count samples, as an error rate does.
    """
    largest = max(values, default=0.0)
    if is_score(metric):
        whole = 1 if largest <= 1 else 100
        # The scores of a tiny test set are multiples of one sample's share.
        shares = (Fraction(value / whole).limit_denominator(1000) for value in values)
        num_samples = math.lcm(*(share.denominator for share in shares))
        return whole * max(_COLLAPSE_OF_SHARE, 1.01 / max(num_samples, 3))
    if min(values, default=0.0) < 0:
        return 0.0
    return max(_COLLAPSE_OF_COUNT * largest, _COLLAPSE_OF_SHARE * (largest <= 1))


def _measure_progress(curves: list[list[float]], direction: int) -> float:
    """Return the smallest improvement of any seed's curve, less twice the scatter.

    The scatter is the size of the steps in the wrong direction. A short curve may have
    none by chance, so the seeds must also agree in their gains or in their results.
    """
    if not all(curves):
        return 0.0
    gains = [direction * (curve[-1] - curve[0]) for curve in curves]
    steps = (direction * (b - a) for curve in curves for a, b in pairwise(curve))
    setbacks = [step for step in steps if step < 0]
    scatter = math.hypot(*setbacks) / math.sqrt(len(setbacks)) if setbacks else 0.0
    if len(curves) > 1:
        between_seeds = min(stdev(gains), stdev(curve[-1] for curve in curves))
        scatter = max(scatter, between_seeds)
    return min(gains) - 2 * scatter


def _measure_spread(results: Measurements, metric: str, gaps: list[float]) -> float:
    """Return the standard deviation of the differences.

    A few differences can agree by chance, so the control's spread is the minimum. Its
    mean is ignored: a control that is harmed excuses nothing.
    """
    spread = stdev(gaps)
    values = pair_last_values(results.list_pairs(CONTROL), metric)
    noise = [new - old for old, new in values if math.isfinite(new - old)]
    if len(noise) > 1:
        spread = max(spread, stdev(noise))
    return spread


def _find_deviation(results: Measurements, metric: str) -> float:
    """Return how far the control has moved a metric in any round; inf if unknown."""
    gaps = [
        abs(control.curves.get(metric, {}).get(round_, math.nan) - value)
        for plain, control in results.list_pairs(CONTROL)
        for round_, value in plain.curves.get(metric, {}).items()
    ]
    return max(gaps) if gaps and all(map(math.isfinite, gaps)) else math.inf
