"""A comparison as the rows of a paper's table and figure."""

import math
from collections.abc import Iterator
from statistics import stdev

from ..judging.effect import compute_mean, pair_last_values
from ..judging.evidence import weigh_metric
from ..judging.findings import collect_findings
from ..judging.measurements import Measurements
from ..judging.units import choose_unit
from ..judging.verdict import describe_harm
from ..paper.rows import Metric, PaperRow, PaperRows, Result
from ..record import PLAIN
from ..wording import capitalize
from .names import show_facets


def list_paper_rows(results: Measurements) -> PaperRows:
    """Return plain Flower and each finished setting, with one metric and the notes."""
    metrics = {x: _describe_metric(results, x) for x in _choose_metric(results)}
    baseline = show_facets(results, PLAIN).label
    rows = []
    for name, effect in results.effects.items():
        fit, facets = results.fits.get(name), show_facets(results, name)
        row = PaperRow(
            facets.label,
            method=facets.whole_method,
            heading=facets.heading,
            num_seeds=effect.num_seeds,
            baseline=baseline,
            results={x: _weigh(results, name, key, x) for key, x in metrics.items()},
            message_bytes=results.measure_message(name),
            bytes_up=effect.bytes_up,
            bytes_down=effect.bytes_down,
            target=fit.target if fit else None,
            is_uncompressed=name == PLAIN,
        )
        rows.append(row)
    notes = list(_list_notes(results, baseline))
    return PaperRows(rows, list(metrics.values()), baseline, notes=notes)


def _choose_metric(results: Measurements) -> list[str]:
    """Return the user's metric, or else the verdicts' main one, if there is any."""
    if results.metric:
        return results.match_metrics(results.metric, "--metric")[:1]
    findings = collect_findings(results, PLAIN)
    return findings.metrics[:1] if findings else []


def _list_notes(results: Measurements, baseline: str) -> Iterator[str]:
    """Name the settings that are worse in any metric, and those that have no row."""
    for name in results.runs:
        if name != PLAIN and (harm := describe_harm(results, name, baseline)):
            yield f"{show_facets(results, name).label} {harm}."
    for name, fit in results.fits.items():
        if fit.failure:
            yield fit.describe_failure(show_facets(results, name).whole_method)


def _describe_metric(results: Measurements, name: str) -> Metric:
    """Show a share in percent, and any other metric with four significant digits."""
    unit, key = choose_unit(results, name), name.replace(" ", "_")
    if unit.is_of_score:
        shown = "%" if unit.is_of_share else "points"
        return Metric(key, capitalize(name), shown, unit.factor, digits=2)
    size = abs(results.effects[PLAIN].metrics[name])
    exponent = math.floor(math.log10(size)) if 0 < size < math.inf else 0
    return Metric(key, capitalize(name), digits=max(3 - exponent, 0))


def _weigh(results: Measurements, row: str, name: str, metric: Metric) -> Result:
    """Return a row's result, with the confidence interval of its verdict."""
    pairs = results.list_pairs(row)
    values = [new for _, new in pair_last_values(pairs, name)]
    if not values:
        return Result()
    mean = compute_mean(values)
    has_spread = len(values) > 1 and math.isfinite(mean) and not results.has_fixed_seed
    deviation = stdev(values) if has_spread else None
    if row == PLAIN or not math.isfinite(mean):
        return Result(mean, deviation)
    found = weigh_metric(results, pairs, name)
    difference = metric.factor * found.difference
    if found.margin is None:
        return Result(mean, deviation, difference)
    margin = metric.factor * found.margin
    interval = difference - margin, difference + margin
    return Result(mean, deviation, difference, interval)
