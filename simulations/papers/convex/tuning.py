"""Run one method with several seeds, at a tuned step size."""

import math
from collections.abc import Callable, Sequence
from functools import partial

from fl_lowrank.compare.paper.drawing import Curve

from ..measured import Figures, Measured, NotMeasured, Sample
from .descent import DescentMethod, Trace, descend
from .quadratics import Problem
from .tasks import Task

#: Relative optimality gaps. The rounds needed to reach each are stored, for plots.
GAPS = tuple(10.0 ** (-power / 2) for power in range(1, 13))
_MAX_DOUBLINGS = 12

#: Builds a method for a problem, because its importance weights may depend on it.
type MethodOf = Callable[[Problem], DescentMethod]


def compare(
    tasks: Sequence[Task],
    method: MethodOf,
    *,
    num_rounds: int,
    goal: float = 0.0,
    factor: float = 1.0,
    tuned: bool = True,
) -> Figures:
    """Run a method on one task per seed, with the same step size for all seeds.

    The step size is `factor` / L. With `tuned`, it is doubled or halved for as long as
    the first seed's result improves. A run stops at a gap of `goal`; with 0 it runs all
    rounds.

    The results are "step" (the step size in units of 1 / L), "digits" (-log10 of the
    final gap), "bytes" (per client and round), and the rounds needed to reach each of
    `GAPS`.
    """

    def run(seed: int, factor: float, most: int = num_rounds) -> Trace:
        task = tasks[seed]
        return descend(
            task.problem,
            task.least,
            method(task.problem),
            step=factor / task.problem.smoothness,
            num_rounds=most,
            goal=goal,
            seed=seed,
        )

    if tuned:
        factor = _tune_step_size(partial(run, 0), factor, goal, num_rounds)
    traces = [run(seed, factor) for seed in range(len(tasks))]
    rounds = {
        rounds_to(gap): [trace.rounds_to(gap) for trace in traces]
        for gap in GAPS
        if any(trace.rounds_to(gap) < math.inf for trace in traces)
    }
    return {
        "step": [factor],
        "digits": [_digits(trace) for trace in traces],
        "bytes": [trace.size for trace in traces],
        **rounds,
    }


def rounds_to(gap: float) -> str:
    """Return the key of the result that holds the rounds needed to reach a gap."""
    return f"rounds to {gap:.0e}"


def bytes_to(measured: Measured, setting: str, gap: float) -> Sample:
    """Return the bytes that a client sends to reach a gap; infinite if never."""
    size = measured.sample(setting, "bytes")
    try:
        rounds = measured.sample(setting, rounds_to(gap))
    except NotMeasured:
        return Sample((math.inf,) * len(size.values))
    pairs = zip(rounds.values, size.values, strict=True)
    return Sample(tuple(a * b for a, b in pairs))


def _tune_step_size(
    run: Callable[[float, int], Trace], start: float, goal: float, num_rounds: int
) -> float:
    """Double the step size, or else halve it, for as long as convergence improves."""
    factor = start
    best = run(start, num_rounds)
    for ratio in (2.0, 0.5):
        for _ in range(_MAX_DOUBLINGS):
            trace = run(factor * ratio, len(best.gaps) - 1)
            if _score(trace, goal) >= _score(best, goal):
                break
            factor = factor * ratio
            best = trace
        if factor != start:
            break
    return factor


def _score(trace: Trace, goal: float) -> tuple[float, float]:
    return trace.rounds_to(goal), trace.gaps[-1]


def _digits(trace: Trace) -> float:
    last = trace.gaps[-1]
    return -math.log10(last) if 0.0 < last < math.inf else 0.0


def curve(
    measured: Measured, setting: str, *, in_bytes: bool, factor: float = 1.0
) -> Curve:
    """Return the convergence curve: a client's rounds or bytes to reach each gap.

    The x values are multiplied by `factor`.
    """
    points = []
    for gap in GAPS:
        try:
            rounds = measured.sample(setting, rounds_to(gap))
        except NotMeasured:
            continue
        x = bytes_to(measured, setting, gap) if in_bytes else rounds
        if math.isfinite(x.mean):
            points.append((x.times(factor), gap))
    return curve_of(points)


def curve_of(points: Sequence[tuple[Sample, float]]) -> Curve:
    """Return a curve through the seed means, with a band from minimum to maximum."""
    low = [min(sample.values) for sample, _ in points]
    high = [max(sample.values) for sample, _ in points]
    return Curve([x.mean for x, _ in points], [y for _, y in points], band=(low, high))
