"""What the runs of a setting show, and how many seeds would settle the rest."""

import math
from bisect import bisect_left
from dataclasses import dataclass, replace

from ..record import PLAIN
from .direction import is_score, is_training_metric
from .effect import count_lost_replies, explain_missing_value, is_before_training
from .evidence import Evidence, weigh_metric
from .measurements import Measurements

MAX_SEEDS = 1000


@dataclass(frozen=True)
class Findings:
    """What the runs of a setting show, with the evidence of the main metric first.

    ``obstacle`` says why the setting cannot be cleared, whatever its metrics are.
    ``missing`` has the metrics that the setting's runs do not report as plain Flower's.
    ``is_confounded`` means that runs have changed each other's files.
    """

    evidence: list[Evidence]
    num_lost_replies: int
    obstacle: str
    missing: list[str]
    is_confounded: bool

    @property
    def metrics(self) -> list[str]:
        """The names of the weighed metrics."""
        return [x.metric for x in self.evidence]

    @property
    def losses(self) -> list[Evidence]:
        """The measurable losses, the largest on held-out data first."""
        found = (x for x in self.evidence if x.has_measurable_loss)
        return [] if self.is_confounded else sorted(found, key=_rank_harm)

    @property
    def clearly_loses(self) -> bool:
        """Whether the setting loses replies, or a measurable loss matters."""
        return self.num_lost_replies > 0 or any(x.matters for x in self.losses)

    @property
    def is_advisable(self) -> bool:
        """Whether to show how to adopt the setting."""
        return not (self.clearly_loses or self.list_large_losses())

    @property
    def is_decided(self) -> bool:
        """Whether the setting clearly loses, or the noise can hide no large loss."""
        shows_training = any(x.shows_training for x in self.evidence)
        return self.clearly_loses or (shows_training and not self.list_uncertain())

    def list_large_losses(self) -> list[Evidence]:
        """Return the alarming losses on held-out data, even within the noise."""
        return [
            x
            for x in self.evidence
            if x.is_alarming
            and not (is_training_metric(x.metric) or self.is_confounded)
        ]

    def list_uncertain(self) -> list[Evidence]:
        """Return the metrics whose noise is unknown, or could hide too large a loss."""
        return [x for x in self.evidence if x.possible_loss > x.acceptable_loss]

    def list_settled(self) -> list[Evidence]:
        """Return the metrics on held-out data that alone would clear the setting."""
        return [
            x
            for x in self.evidence
            if x.shows_training
            and x.possible_loss <= x.acceptable_loss
            and not is_training_metric(x.metric)
        ]

    def list_undirected_losses(self) -> list[Evidence]:
        """Return the measurable changes that may be gains, the largest first."""
        return [x for x in self.losses if not x.direction]

    def select_deciding(self) -> list[Evidence]:
        """Return the largest loss that matters, or else the largest of each other sort.

        The largest change in a metric of unknown direction is named in any case.
        """
        ranked = sorted(self.evidence, key=_rank_harm)
        losses = self.losses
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

    def list_cited_metrics(self) -> list[str]:
        """Return the metrics that the verdict rests on, which the table must show.

        The verdict weighs all metrics, since one that has moved little may be harmed.
        """
        cited = [
            *self.evidence[:1],
            *self.select_deciding(),
            *self.list_undirected_losses()[:1],
            *self.list_large_losses()[:1],
            *self.list_uncertain()[:1],
            *self.list_settled()[:1],
            *[x for x in self.evidence if x.shows_training][:1],
        ]
        return self.missing[:1] + [x.metric for x in cited]

    def estimate_seeds(self, num_seeds: int) -> int | None:
        """Return the fewest seeds that decide, if the means and spreads stay the same.

        ``num_seeds`` have run. The result is None if `MAX_SEEDS` are too few.
        """

        def decides(count: int) -> bool:
            evidence = [x.extrapolate(count / num_seeds) for x in self.evidence]
            return replace(self, evidence=evidence).is_decided

        counts = range(num_seeds + 1, MAX_SEEDS + 1)
        index = bisect_left(counts, True, key=decides)
        return counts[index] if index < len(counts) else None


def collect_findings(results: Measurements, name: str) -> Findings | None:
    """Weigh each metric of a setting; return None if one of its runs has failed."""
    pairs = results.list_pairs(name)
    if not pairs or any(run.error for run in results.runs[name]):
        return None
    metrics = _select_metrics(results)
    missing = {x: why for x in metrics if (why := explain_missing_value(pairs, x))}
    evidence = [weigh_metric(results, pairs, x) for x in metrics if x not in missing]
    evidence.sort(key=_rank_metric)
    is_confounded = bool(results.changed_files) and results.is_repeatable is False
    obstacle = ""
    if is_confounded:
        obstacle = "the runs have not started from the same files"
    elif missing:
        obstacle = next(iter(missing.values()))
    elif not evidence:
        obstacle = "the app reports no finite metric that training changes"
    elif pairs[0][0].num_federations > 1:
        obstacle = "only the script's last federation is compared"
    lost = count_lost_replies(pairs)
    return Findings(evidence, lost, obstacle, [*missing], is_confounded)


def _select_metrics(results: Measurements) -> list[str]:
    """Return the metrics that can show the effect of compression."""
    plain = results.runs[PLAIN][0]
    unrelated = {*results.list_timers(), *results.list_constant_metrics()}
    return [
        metric
        for metric, value in results.effects[PLAIN].metrics.items()
        if math.isfinite(value)
        and not is_before_training(plain, metric)
        and metric not in unrelated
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


def _rank_harm(found: Evidence) -> tuple[bool, float]:
    """Return a key that sorts the largest relative loss on held-out data first."""
    return is_training_metric(found.metric), -found.harm / found.scale
