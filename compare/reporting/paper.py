"""A comparison as the rows of a paper's table and figure."""

import math
from statistics import stdev

from ..judging.effect import compute_mean, pair_last_values
from ..judging.evidence import weigh_metric
from ..judging.findings import collect_findings
from ..judging.measurements import Measurements
from ..judging.units import choose_unit
from ..paper.rows import Metric, PaperRow, PaperRows, Result
from ..record import PLAIN
from ..wording import capitalize


def list_paper_rows(results: Measurements) -> PaperRows:
    """Return plain Flower and each finished setting, with the verdicts' main metric."""
    findings = collect_findings(results, PLAIN)
    names = findings.metrics[:1] if findings else []
    metrics = {name: _describe_metric(results, name) for name in names}
    rows = []
    for name, effect in results.effects.items():
        fit = results.fits.get(name)
        row = PaperRow(
            name,
            method=fit.method if fit else name,
            heading=name,
            num_seeds=effect.num_seeds,
            baseline=PLAIN,
            results={x: _weigh(results, name, key, x) for key, x in metrics.items()},
            message_bytes=results.measure_message(name),
            bytes_up=effect.bytes_up,
            bytes_down=effect.bytes_down,
            target=fit.target if fit else None,
            is_uncompressed=name == PLAIN,
        )
        rows.append(row)
    return PaperRows(rows, list(metrics.values()), PLAIN)


def _describe_metric(results: Measurements, name: str) -> Metric:
    """Show a score in percent, and any other metric with four significant digits."""
    unit, key = choose_unit(results, name), name.replace(" ", "_")
    if unit.is_of_score:
        return Metric(key, capitalize(name), "%", unit.factor, digits=2)
    exponent = math.floor(math.log10(abs(results.effects[PLAIN].metrics[name]) or 1))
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
