"""The verdict on each setting, and the exceeded tolerances."""

import math
import shlex
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Literal

from .direction import find_direction, is_score, is_training_metric
from .effect import count_lost_replies, explain_missing_value, is_before_training
from .evidence import Evidence, weigh_metric
from .measurements import Measurements
from .next_steps import USEFUL_RATIO, suggest_untried_setting
from .phrases import (
    describe_certainty,
    describe_difference,
    describe_saving,
    format_amount,
    name_metric,
)
from .record import PLAIN

type _Kind = Literal["worse", "no visible loss", "undecided", "failed"]

_ONE_RUN = "This is one run; more seeds (--seeds 3) measure the noise."
_NO_PROGRESS = (
    "Plain Flower itself improves no metric beyond the noise; train and evaluate for "
    "more rounds."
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
        ten times the control's largest deviation. Or replies are lost, or a metric is
        no longer finite.
    ``"no visible loss"``
        For every metric, the interval excludes a degradation above its tolerance, or
        else above 5%. Plain Flower must also train visibly: in a metric with a
        direction or a tolerance, its progress is at least twice the largest degradation
        within the interval. *Progress* is the improvement from the first value to the
        last, with every seed, beyond twice the scatter of the curves.
    ``"undecided"``
        Neither is shown. Or the quality cannot be judged, because metrics are missing,
        runs affect each other's files, or a script starts several federations.
    ``"failed"``
        A run of the setting has ended with an error. A script may stop early by an
        exception that it catches itself, if plain Flower also ends that way or the
        app's own ``raise`` causes it.

    ``sentence`` describes the main metric: one with a tolerance, or else a score such
    as accuracy, or else a loss. Scores differ by percentage points, and other metrics
    by a percentage of plain Flower's value.
    """

    kind: _Kind
    sentence: str


@dataclass(frozen=True)
class _Findings:
    """What the runs of a setting show, with the evidence of the main metric first.

    ``obstacle`` says why the setting cannot be cleared, whatever its metrics are.
    ``missing`` has the metrics that the setting's runs do not report as plain Flower's.
    """

    evidence: list[Evidence]
    losses: list[Evidence]
    num_lost_replies: int
    obstacle: str
    missing: list[str]

    @property
    def metrics(self) -> list[str]:
        return [x.metric for x in self.evidence]


def judge_setting(results: Measurements, name: str) -> Verdict:
    """Return what a setting saves, what it costs, and how certain that is."""
    findings = _collect_findings(results, name)
    if findings is None:
        return Verdict("failed", f"{name} failed, so its effect is unknown.")
    effect = results.effects[name]
    parts = [f"{name}: {describe_saving(effect.ratio)}.", *_describe_costs(findings)]
    kind: _Kind = "undecided"
    if findings.num_lost_replies or findings.losses:
        kind = "worse"
    if findings.num_lost_replies or any(x.matters for x in findings.losses):
        alternative = _suggest_alternative(results, name)
        parts.append(f"That is worse than plain Flower; try {alternative}.")
    elif findings.obstacle:
        parts.append(f"The quality cannot be judged: {findings.obstacle}.")
    elif unknown := _list_undirected_losses(findings):
        parts.append(_ask_for_direction(unknown[0]))
    elif not any(x.measures_quality for x in findings.evidence):
        parts.append("The quality cannot be judged: no metric has a known direction.")
        parts.append("Report a loss or an accuracy, or pass --direction METRIC=higher.")
    elif not findings.losses and effect.num_seeds > 1 and not results.has_fixed_seed:
        kind, conclusion = _bound_loss(findings)
        parts.append(conclusion)
    elif not any(map(_has_improved, findings.evidence)):
        parts.append(_NO_PROGRESS)
    if findings.evidence and results.has_fixed_seed:
        parts.append(_FIXED_SEED)
    elif findings.evidence and effect.num_seeds == 1:
        parts.append("This is one run." if kind == "worse" else _ONE_RUN)
    return Verdict(kind, " ".join(parts))


def list_cited_metrics(results: Measurements, name: str) -> list[str]:
    """Return the metrics that a setting's verdict rests on, which the table must show.

    The verdict weighs all metrics, since one that has moved little may still be harmed.
    """
    findings = _collect_findings(results, name)
    if findings is None:
        return []
    cited = [
        *findings.evidence[:1],
        *_select_deciding_metrics(findings),
        *_list_undirected_losses(findings)[:1],
        *_list_uncertain_metrics(findings)[:1],
        *[x for x in findings.evidence if x.shows_training][:1],
    ]
    return findings.missing[:1] + [x.metric for x in cited]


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
            elif (found := weigh_metric(results, pairs, metric)).harm > limit:
                yield (
                    f"{name}: {metric} differs by {found.difference:+.3g}, which "
                    f"exceeds the tolerance of {limit:g}. {_describe_noise(found)}"
                )


def _collect_findings(results: Measurements, name: str) -> _Findings | None:
    """Weigh each metric of a setting; return None if one of its runs has failed."""
    pairs = results.list_pairs(name)
    if not pairs or any(run.error for run in results.runs[name]):
        return None
    metrics = _select_metrics(results)
    missing = {x: why for x in metrics if (why := explain_missing_value(pairs, x))}
    evidence = [weigh_metric(results, pairs, x) for x in metrics if x not in missing]
    evidence.sort(key=_rank_metric)
    losses = [x for x in evidence if x.has_measurable_loss]
    obstacle = ""
    if results.changed_files and results.is_repeatable is False:
        obstacle = "the runs have not started from the same files"
        losses = []
    elif missing:
        obstacle = next(iter(missing.values()))
    elif not evidence:
        obstacle = "the app reports no finite metric that training changes"
    elif pairs[0][0].num_federations > 1:
        obstacle = "only the script's last federation is compared"
    return _Findings(evidence, losses, count_lost_replies(pairs), obstacle, [*missing])


def _select_metrics(results: Measurements) -> list[str]:
    """Return the metrics that can show the effect of compression."""
    plain = results.runs[PLAIN][0]
    limited = results.match_tolerances()
    # What differs although the models are the same, such as a duration, is no quality.
    unstable = results.subtract_repetition() if results.is_repeatable else {}
    unrelated = [x for x in unstable if not find_direction(x, results.directions)]
    unrelated += results.list_constant_metrics()
    return [
        metric
        for metric, value in results.effects[PLAIN].metrics.items()
        if math.isfinite(value)
        and not is_before_training(plain, metric)
        and (metric in limited or metric not in unrelated)
    ]


def _rank_metric(found: Evidence) -> tuple[bool, ...]:
    """Return a key that sorts the main evaluation metric first."""
    return (
        not found.measures_quality,
        found.metric.startswith("train "),
        is_training_metric(found.metric),
        found.tolerance is None,
        not is_score(found.metric),
    )


def _describe_costs(findings: _Findings) -> Iterator[str]:
    """Describe the main metric, the other metrics that decide, and lost replies."""
    if findings.evidence:
        main = findings.evidence[0]
        difference = describe_difference(main, findings.metrics)
        yield f"{difference}{describe_certainty(main)}."
    for found in _select_deciding_metrics(findings):
        if found is not findings.evidence[0]:
            yield f"{describe_difference(found, findings.metrics)}."
    if findings.num_lost_replies:
        yield f"The setting {_describe_lost_replies(findings.num_lost_replies)}."


def _select_deciding_metrics(findings: _Findings) -> list[Evidence]:
    """Return the largest loss that matters, or else the largest of each other sort.

    The largest change in a metric of unknown direction is named in any case.
    """
    ranked = sorted(findings.evidence, key=_rank_harm)
    losses = [x for x in ranked if x in findings.losses]
    unknown = [
        x
        for x in ranked
        if not x.direction and (x in losses or (x.is_large and x.margin is None))
    ]
    deciding = [x for x in losses if x.matters][:1]
    if not deciding:
        unconfirmed = [x for x in ranked if x.matters and x.margin is None]
        deciding = unconfirmed[:1] + [x for x in losses if x.direction][:1]
    return list({x.metric: x for x in deciding + unknown[:1]}.values())


def _list_undirected_losses(findings: _Findings) -> list[Evidence]:
    """Return the measurable changes that may be gains, the largest first."""
    return sorted((x for x in findings.losses if not x.direction), key=_rank_harm)


def _list_uncertain_metrics(findings: _Findings) -> list[Evidence]:
    """Return the metrics whose noise is unknown, or could hide too large a loss."""
    return [
        x
        for x in findings.evidence
        if x.margin is None or x.possible_loss > x.acceptable_loss
    ]


def _rank_harm(found: Evidence) -> tuple[bool, float]:
    """Return a key that sorts the largest relative loss on held-out data first."""
    return is_training_metric(found.metric), -found.harm / found.scale


def _suggest_alternative(results: Measurements, name: str) -> str:
    """Name the compared setting that saves most without harm, or else a new one."""
    ratios = {}
    for other, effect in results.effects.items():
        if other == name or effect.ratio <= USEFUL_RATIO:
            continue
        findings = _collect_findings(results, other)
        if findings is None or findings.num_lost_replies or findings.obstacle:
            continue
        if not any(x.matters for x in findings.evidence):
            ratios[other] = effect.ratio
    if ratios:
        return f"{max(ratios, key=ratios.__getitem__)} instead"
    return suggest_untried_setting(results)


def _ask_for_direction(found: Evidence) -> str:
    side = "higher" if found.difference > 0 else "lower"
    option = shlex.quote(f"{found.metric.partition(' ')[2]}={side}")
    return f"If {side} is better, pass --direction {option}."


def _has_improved(found: Evidence) -> bool:
    """Return whether plain Flower improves a metric, whatever the setting does."""
    return replace(found, harm=0.0, margin=0.0).shows_training


def _bound_loss(findings: _Findings) -> tuple[_Kind, str]:
    """Judge a setting without a measurable loss, by the loss that could hide."""
    if uncertain := _list_uncertain_metrics(findings):
        found = uncertain[0]
        name = name_metric(found.metric, findings.metrics)
        if found.margin is None:
            return "undecided", f"Only one seed reports {name}; use more seeds."
        amount = format_amount(found, found.possible_loss)
        text = f"The noise could hide up to {amount} in {name}; use more seeds."
        return "undecided", text
    if not any(x.shows_training for x in findings.evidence):
        return "undecided", (
            "Plain Flower itself improves no metric beyond the noise; train and "
            "evaluate for more rounds, or use more seeds."
        )
    return "no visible loss", "No loss is visible."


def _describe_noise(found: Evidence) -> str:
    if math.isnan(found.difference):
        return "A value is not finite."
    if found.exceeds_noise:
        return "That is more than noise explains."
    if found.margin is None:
        return "Without several different seeds, noise may explain that."
    return f"The noise of ±{found.margin:.2g} can explain that; use more seeds."


def _describe_lost_replies(count: int) -> str:
    return f"loses {count} of the replies that plain Flower gets"
