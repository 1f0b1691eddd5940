"""The verdict on each setting, and the exceeded tolerances."""

import math
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from ..record import PLAIN
from ..wording import capitalize
from .alternatives import suggest_alternative
from .direction import is_score
from .effect import count_lost_replies, explain_missing_value, read_last_values
from .evidence import Evidence, weigh_metric
from .findings import MAX_SEEDS, Findings, collect_findings
from .measurements import Measurements
from .phrases import (
    CONSTANT_MODEL,
    describe_certainty,
    describe_difference,
    describe_saving,
    name_metric,
)
from .units import choose_unit

type _Kind = Literal["worse", "no visible loss", "undecided", "failed"]

#: With two seeds, the confidence interval is three times as wide as with three.
_FIRST_SEEDS = 3
_NO_PROGRESS = (
    "Plain Flower itself improves no metric beyond the noise, so the quality cannot be "
    "judged; train and evaluate for more rounds."
)
_NO_VERDICT = (
    f"the setting cannot be judged, since {CONSTANT_MODEL}; check that the clients "
    "train, and that the strategy aggregates their replies."
)
_FIXED_SEED = (
    "This counts as one run; to measure the noise, remove the app's fixed seeds, such "
    "as torch.manual_seed(42)."
)


@dataclass(frozen=True)
class Verdict:
    """What the runs show about one setting, as a keyword and as a sentence.

    A *degradation* is a metric's change for the worse. A metric's *noise* is the 95%
    confidence interval of its mean difference (Student's t), from the spread of the
    setting or of the noise control, whichever is larger. ``kind`` is one of these:

    ``"worse"``
        A degradation is measurable, whether or not it matters: it exceeds the noise and
        0.1% of the metric. Or, even with one seed, every run is worse by over 5% and
        ten times the control's largest deviation; if the control has not moved the
        metric, by more than one test sample could explain, such as 15 points of a
        score. Or replies are lost, or a metric is no longer finite.
    ``"no visible loss"``
        For every metric, the interval excludes a degradation above its tolerance, or
        else above 5%. Plain Flower must also train visibly: in a metric with a
        direction or a tolerance, its progress is at least twice the largest degradation
        within the interval. *Progress* is the improvement from the first value to the
        last, with every seed, beyond twice the scatter of the curves.
    ``"undecided"``
        Neither is shown. Or the quality cannot be judged, because metrics are missing,
        runs affect each other's files, a script starts several federations, or plain
        Flower's global model never changes.
    ``"failed"``
        A run of the setting has ended with an error. A script may stop early by an
        exception that it catches itself, if plain Flower also ends that way or the
        app's own ``raise`` causes it.

    ``sentence`` describes the main metric: one with a tolerance, or else a score such
    as accuracy, or else a loss. As in the table, scores differ by percentage points,
    and other metrics by a percentage of plain Flower's value, unless that is almost 0.
    If the noise leaves the question open, the sentence estimates how many seeds would
    decide it, assuming that the mean differences and their spreads stay the same.
    """

    kind: _Kind
    sentence: str


def judge_setting(results: Measurements, name: str) -> Verdict:
    """Return what a setting saves, what it costs, and how certain that is."""
    findings = collect_findings(results, name)
    if findings is None:
        return Verdict("failed", f"{name} failed, so its effect is unknown.")
    if results.is_model_constant:
        return Verdict("undecided", f"{name}: {_NO_VERDICT}")
    effect = results.effects[name]
    saving = describe_saving(effect.ratio)
    has_noise = effect.num_seeds > 1 and not results.has_fixed_seed
    kind: _Kind = "worse" if findings.clearly_loses or findings.losses else "undecided"
    parts = _describe_effect(name, findings, saving)
    one_run = "This is one run."
    if findings.clearly_loses:
        parts[-1] = f"{parts[-1][:-1]}; try {suggest_alternative(results, name)}."
    elif findings.obstacle:
        parts.append(f"The quality cannot be judged: {findings.obstacle}.")
    elif unknown := findings.list_undirected_losses():
        parts.append(_ask_for_direction(unknown[0]))
    elif not any(x.measures_quality for x in findings.evidence):
        parts.append("The quality cannot be judged: no metric has a known direction.")
        parts.append("Report a loss or an accuracy, or pass --direction METRIC=higher.")
    elif not any(x.has_improved for x in findings.evidence):
        parts.insert(1, _NO_PROGRESS)
    else:
        parts += _describe_stalled_metric(results, findings)
        if not has_noise:
            one_run = (
                f"This is one run; about {_FIRST_SEEDS} seeds would measure the noise: "
                + _write_command(results, _FIRST_SEEDS)
            )
        elif not findings.is_decided:
            parts += _describe_doubt(findings)
            parts.append(_ask_for_seeds(results, findings, effect.num_seeds))
        elif not findings.losses:
            kind = "no visible loss"
            parts.append("No loss is visible.")
    if findings.evidence and not has_noise:
        parts.append(_FIXED_SEED if results.has_fixed_seed else one_run)
    return Verdict(kind, " ".join(parts))


def describe_harm(results: Measurements, name: str, baseline: str) -> str:
    """Continue a row's name with why it has failed or is worse; "" if neither holds."""
    findings = collect_findings(results, name)
    if findings is None:
        return "failed in at least one run"
    if results.is_model_constant:
        return ""
    rating, cause = "worse", [x for x in findings.losses if x.matters]
    if lost := findings.num_lost_replies:
        return f"is worse than {baseline}: it {_describe_lost_replies(lost)}"
    if not cause:
        rating, cause = "possibly worse", findings.list_large_losses()
    if not cause and (cause := findings.losses) and cause[0].direction:
        rating = "slightly worse"
    if not cause:
        return ""
    difference = describe_difference(cause[0], findings.metrics)
    return f"is {rating} than {baseline}: {difference}{describe_certainty(cause[0])}"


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
        if results.is_model_constant:
            yield f"{name} passes no tolerance, since {CONSTANT_MODEL}."
            continue
        if lost := count_lost_replies(pairs):
            yield f"{name} {_describe_lost_replies(lost)}, so it passes no tolerance."
        for metric, limit in limits.items():
            if reason := explain_missing_value(pairs, metric):
                yield f"{name}: {reason}, so it cannot pass its tolerance."
            elif (found := weigh_metric(results, pairs, metric)).harm > limit:
                yield f"{name}: {_describe_violation(found, limit)}"


def _describe_effect(name: str, findings: Findings, saving: str) -> list[str]:
    """Describe the saving, the main metric and the others that decide; a loss first."""
    shown = findings.evidence[:1] + findings.select_deciding()
    lost = _describe_lost_replies(findings.num_lost_replies)
    first = next((x for x in shown if x.matters and x in findings.losses), None)
    if not findings.clearly_loses:
        first = next(iter(findings.list_large_losses()), None)
    rating = "worse" if findings.clearly_loses else "possibly worse"
    if first is not None:
        cause = describe_difference(first, findings.metrics) + describe_certainty(first)
        parts = [f"{name}: {rating} than plain Flower, since {cause}."]
    elif findings.num_lost_replies:
        parts = [f"{name}: {rating} than plain Flower, since it {lost}."]
    else:
        parts = [f"{name}: {saving}."]
    for found in {x.metric: x for x in shown if x is not first}.values():
        noise = describe_certainty(found) if found is shown[0] else ""
        difference = describe_difference(found, findings.metrics)
        parts.append(f"{capitalize(difference)}{noise}.")
    if first is not None and findings.num_lost_replies:
        parts.append(f"The setting {lost}.")
    if not findings.is_advisable:
        parts.append(f"The setting has {saving}.")
    return parts


def _describe_stalled_metric(results: Measurements, findings: Findings) -> list[str]:
    """Say if a score, or else the main metric, does not improve although others do."""
    plain = results.runs[PLAIN][0]
    main = findings.evidence[0]
    if not is_score(main.metric):
        for metric in filter(is_score, results.list_constant_metrics()):
            name = capitalize(name_metric(metric, plain.curves))
            value = read_last_values(plain)[metric]
            text = choose_unit(results, metric).format_value(value)
            return [f"{name} stays at {text} in all rounds."]
    if main.has_improved or len(plain.curves[main.metric]) < 2:
        return []
    name = name_metric(main.metric, findings.metrics)
    return [f"Plain Flower itself does not improve {name} beyond the noise."]


def _ask_for_direction(found: Evidence) -> str:
    side = "higher" if found.difference > 0 else "lower"
    option = shlex.quote(f"{found.metric.partition(' ')[2]}={side}")
    return f"If {side} is better, pass --direction {option}."


def _describe_doubt(findings: Findings) -> Iterator[str]:
    """Say what the noise could hide, and whether another metric has no such doubt."""
    if not (uncertain := findings.list_uncertain()):
        yield "Plain Flower's own progress is too small to stand out from the noise."
        return
    found = uncertain[0]
    name = name_metric(found.metric, findings.metrics)
    if found.margin is None:
        yield f"Only one seed reports {name}."
    else:
        amount = found.unit.format_amount(found.possible_loss)
        yield f"The noise could hide up to {amount} in {name}."
    for settled in findings.list_settled()[:1]:
        name = name_metric(settled.metric, findings.metrics)
        amount = settled.unit.format_amount(settled.possible_loss)
        bound = f"at most {amount} worse"
        if settled.is_negligible(settled.possible_loss):
            bound = "no worse"
        yield f"Judged by {name} alone, the question is already settled: it is {bound}."


def _ask_for_seeds(results: Measurements, findings: Findings, num_seeds: int) -> str:
    if any(x.margin is None for x in findings.evidence):
        count = _FIRST_SEEDS * num_seeds  # since one in `num_seeds` reports the metric
    elif (estimate := findings.estimate_seeds(num_seeds)) is not None:
        count = estimate
    else:
        return (
            f"Even {MAX_SEEDS} seeds would not decide it; evaluate on more data, or "
            "allow a larger --tolerance."
        )
    return f"About {count} seeds would decide it: {_write_command(results, count)}"


def _write_command(results: Measurements, num_seeds: int) -> str:
    return str(num_seeds).join(results.command)


def _describe_violation(found: Evidence, limit: float) -> str:
    unit = found.unit
    excess = f"exceeds the tolerance of {unit.format_amount(limit)}."
    if math.isnan(found.difference):
        return f"{found.metric} is not finite, which {excess}"
    sign = "-" if found.difference < 0 else "+"
    difference = sign + unit.format_amount(abs(found.difference))  # however small
    return f"{found.metric} differs by {difference}, which {excess} " + _describe_noise(
        found
    )


def _describe_noise(found: Evidence) -> str:
    if found.exceeds_noise:
        return "That is more than noise explains."
    if found.margin is None:
        return "Without several different seeds, noise may explain that."
    return f"The noise of ±{found.unit.format_amount(found.margin)} can explain that."


def _describe_lost_replies(count: int) -> str:
    return f"loses {count} of the replies that plain Flower gets"
