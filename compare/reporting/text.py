"""A comparison as text: the table, how far to trust it, and what to do next."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping

from fl_lowrank.strategies.reporting.formatting import format_size

from ..equal_bytes.fitting import describe_downlinks
from ..intervals import compute_margin
from ..judging.direction import find_direction
from ..judging.effect import (
    Effect,
    compute_mean,
    count_last_rounds,
    count_lost_replies,
    is_before_training,
)
from ..judging.evidence import weigh_metric
from ..judging.findings import collect_findings
from ..judging.measurements import Measurements
from ..judging.phrases import CONSTANT_MODEL, describe_saving
from ..judging.units import choose_unit
from ..judging.verdict import judge_setting, list_violations
from ..record import CONTROL, PLAIN
from ..wording import capitalize, format_count, join_names
from .layout import format_table, wrap_text
from .next_steps import list_next_steps

_MAX_METRICS = 10
_MAX_WARNINGS = 3


def format_report(comparison: Measurements) -> str:
    """Return all that the command prints."""
    effects = comparison.effects
    plain = comparison.runs[PLAIN][0]
    title = (
        f"{format_count(comparison.num_clients, 'client')}, "
        f"{format_count(plain.num_rounds, 'round')}, "
        f"{format_count(effects[PLAIN].num_seeds, 'seed')}. Final metrics, as "
        "differences to plain Flower:"
    )
    verdicts = (judge_setting(comparison, x) for x in comparison.runs if x != PLAIN)
    parts = [
        _fill(list_alerts(comparison)),
        title,
        format_table(list(_list_rows(comparison, effects))),
        _fill(list_notes(comparison)),
        _describe_first_exception(comparison),
        *list_next_steps(comparison, effects),
        _fill(_describe_overhead(effects)),
        "\n".join(list_violations(comparison)),
        "\n".join(_escape(verdict.sentence) for verdict in verdicts),
    ]
    return "\n\n".join(filter(None, parts))


def _select_rows(comparison: Measurements, effects: Mapping[str, Effect]) -> list[str]:
    """Return the metrics that have a tolerance, decide a verdict, or moved most."""
    metrics = effects[PLAIN].metrics

    def measure_change(name: str) -> float:
        if math.isnan(effects[PLAIN].differences[name].mean):
            return -1.0  # there is nothing to compare with
        gaps = [
            abs(x.differences[name].mean)
            for x in effects.values()
            if name in x.differences
        ]
        if not all(map(math.isfinite, gaps)):
            return math.inf
        return max(gaps) / (abs(metrics[name]) + max(gaps)) if any(gaps) else 0.0

    required = set(comparison.match_tolerances())
    chosen = (
        comparison.match_metrics(comparison.metric, "--metric")
        if comparison.metric
        else []
    )
    required.update(chosen)
    for setting in comparison.runs.keys() - {PLAIN}:
        if findings := collect_findings(comparison, setting):
            required.update(findings.list_cited_metrics())
    omitted = {*comparison.list_constant_metrics(), *comparison.list_timers()}
    names = [name for name in metrics if name not in omitted or name in chosen]
    names.sort(key=lambda x: not find_direction(x, comparison.directions))
    moved = sorted(names, key=measure_change, reverse=True)[:_MAX_METRICS]
    return [name for name in names if name in required or name in moved]


def _list_rows(
    comparison: Measurements, effects: Mapping[str, Effect]
) -> Iterator[list[str]]:
    """Yield the cells of the table. The control has only those of the metrics."""
    plain, *others = effects.values()
    run = comparison.runs[PLAIN][0]
    columns = dict(effects)
    if control := comparison.control:
        columns[CONTROL] = control

    def format_row(name: str, first: str, cell: Callable[[Effect], str]) -> list[str]:
        return [name, first, *map(cell, others)]

    def format_traffic(
        name: str, read: Callable[[Effect], tuple[float, float]]
    ) -> list[str]:
        cells = (
            f"{format_size(round(size))} ({ratio:.1f}x)"
            for size, ratio in map(read, others)
        )
        return [name, format_size(round(read(plain)[0])), *cells]

    yield ["", *columns]
    shown = _select_rows(comparison, effects)
    of_clients = [name for name in shown if name in plain.worst_client]
    for name in shown:
        yield from _list_metric_rows(comparison, columns, name)
        if name in of_clients[:1]:
            cells = (
                _format_worst(comparison, x, name) for x in [*columns.values()][1:]
            )
            yield ["  worst client", "", *cells]
    yield format_traffic("uplink", lambda x: (x.bytes_up, x.ratio_up))
    if comparison.fits:
        sizes = (round(comparison.measure_message(name)) for name in effects)
        yield ["  mean message", *map(format_size, sizes)]
    yield format_traffic("downlink", lambda x: (x.bytes_down, x.ratio_down))
    yield format_traffic("total", lambda x: (x.bytes_up + x.bytes_down, x.ratio))
    rounds = format_count(count_last_rounds(run), "round")
    last = f"  last {rounds.removeprefix('1 ')}"
    yield format_traffic(last, lambda x: (x.bytes_last_rounds, x.ratio_last_rounds))
    if any(x.has_notable_overhead for x in others):
        yield format_row(
            "  on the network", "", lambda x: f"about {x.ratio_network:.1f}x"
        )
    seconds = f"{plain.cpu_seconds:.1f} s"
    yield format_row("CPU time", seconds, lambda x: f"{x.added_cpu_seconds:+.1f} s")
    failed = (f"{round(x.failed_replies, 2):g}" for x in effects.values())
    yield ["failed replies", *failed]
    yield format_row("saves time below", "", lambda x: _format_speed(x.break_even))
    for link in plain.saved_seconds:
        saved = (f"{x.saved_seconds[link]:,.1f} s" for x in others)
        yield [f"time saved at {link}", "", *saved]


def _list_metric_rows(
    comparison: Measurements, columns: Mapping[str, Effect], metric: str
) -> Iterator[list[str]]:
    """Yield a metric's differences, and plain Flower's value at the start of a run."""
    unit = choose_unit(comparison, metric)
    cells = [_escape(metric), unit.format_value(columns[PLAIN].metrics[metric])]
    for name, effect in [*columns.items()][1:]:
        difference = effect.differences.get(metric)
        if difference is None or math.isnan(difference.mean):
            cells.append("-")
        else:  # with the interval of the verdict
            found = weigh_metric(comparison, comparison.list_pairs(name), metric)
            cells.append(unit.format_difference(difference.mean, found.margin))
    yield cells
    curves = [run.curves.get(metric, {}) for run, _ in comparison.list_pairs(PLAIN)]
    if (first := min(curves[0])) <= 1 and len(curves[0]) > 1:
        value = compute_mean(curve[first] for curve in curves if first in curve)
        yield ["  round 1" if first else "  before training", unit.format_value(value)]


def _format_worst(comparison: Measurements, effect: Effect, metric: str) -> str:
    difference = effect.worst_client.get(metric)
    if difference is None or math.isnan(difference.mean):
        return "-"
    margin, count = None, effect.num_seeds
    if difference.standard_error is not None:
        margin = compute_margin(difference.standard_error * math.sqrt(count), count)
    return choose_unit(comparison, metric).format_difference(difference.mean, margin)


def list_alerts(comparison: Measurements) -> Iterator[str]:
    """Yield what puts the whole table in doubt."""
    runs = comparison.runs[PLAIN]
    if failures := [text for run in runs for text in run.failures]:
        total = sum(len(run.calls) for run in runs)
        yield (
            f"{len(failures)} of {total} replies failed with plain Flower, so the "
            f"table may not show the app as intended. The first: {failures[0]:.500}"
        )
    if comparison.is_model_constant:
        yield f"{capitalize(CONSTANT_MODEL)}, so the table says nothing about quality."
    if comparison.changed_files:
        yield describe_changes(comparison.changed_files)


def describe_sizes(comparison: Measurements) -> Iterator[str]:
    """Name the rows that miss their size, the sizes without a row, and the downlink."""
    effects, downlinks = comparison.effects, []
    for name, fit in comparison.fits.items():
        if fit.failure:
            yield fit.failure
        elif name in effects:
            yield from fit.describe_miss(name, comparison.measure_message(name))
            downlinks.append((fit.target, effects[name].bytes_down))
    yield from describe_downlinks(downlinks)


def list_caveats(comparison: Measurements) -> Iterator[str]:
    """Yield what the readers of a paper's table must know, and the table omits."""
    yield from list_alerts(comparison)
    yield from _describe_interruption(comparison)
    yield from describe_sizes(comparison)
    yield from _describe_moments(comparison)
    for name in comparison.runs:
        if lost := count_lost_replies(comparison.list_pairs(name)):
            yield f"{name} loses {lost} of the replies that plain Flower gets."
    yield from list_violations(comparison)


def _describe_moments(comparison: Measurements) -> Iterator[str]:
    if comparison.runs[PLAIN][0].omits_moments:
        yield (
            "Only the compressed runs exchange the optimizer's moments, so their "
            "differences and their bytes include that exchange."
        )


def _describe_interruption(comparison: Measurements) -> Iterator[str]:
    if comparison.is_interrupted:
        effects = comparison.effects
        counts = ", ".join(f"{name} {x.num_seeds}" for name, x in effects.items())
        yield f"Interrupted. Finished runs: {counts}."


def describe_changes(files: list[str]) -> str:
    """Name the files that have changed in or next to the app's original folder."""
    return (
        f"Your original files changed during the runs: {join_names(files)}. "
        "If the app writes there, one run can affect the next; use relative paths "
        "within its folder."
    )


def list_notes(comparison: Measurements) -> Iterator[str]:
    """Yield what a reader must know to judge the table."""
    effects = comparison.effects
    yield from _describe_interruption(comparison)
    if not (metrics := effects[PLAIN].metrics):
        yield (
            "The effect on quality is unknown: neither the replies nor a strategy hold "
            "metrics. --out keeps the log of each run, with what the app prints."
        )
    elif effects[PLAIN].num_seeds == 1:
        yield "With one seed, the noise is unknown."
    elif comparison.has_fixed_seed:
        yield (
            "Every seed gave the same plain run: the app fixes its own seeds, or uses "
            "no random numbers. The runs count as one seed, without an interval."
        )
    else:
        yield "± is the noise: the 95% confidence interval over the seeds."
    for metric, limit in comparison.match_tolerances().items():
        if (unit := choose_unit(comparison, metric)).suffix:
            amount = unit.format_amount(limit)
            yield f"The tolerance of {limit:g} for {metric} is {amount}."
    if error := next((run.error for run in comparison.control_runs if run.error), None):
        yield f"The {CONTROL} failed: {error.splitlines()[-1]:.500}"
    elif comparison.control_runs and metrics:
        yield f"The {CONTROL} only rounds the updates to 16 bits."
    yield from describe_sizes(comparison)
    yield from _describe_moments(comparison)
    yield from _describe_rounds(comparison, _select_rows(comparison, effects))
    if constant := comparison.list_constant_metrics():
        yield f"Left out as constant: {join_names(constant)}."
    if timers := [x for x in comparison.list_timers() if x not in constant]:
        yield f"Left out as timers or machine load: {join_names(timers)}."
    if len(metrics) > _MAX_METRICS:
        yield f"--json and --out have all {len(metrics)} metrics."
    yield _describe_repetition(comparison)
    yield (
        "Estimates of saved time leave out what Flower itself spends on moving and "
        "storing large messages, which compression also saves."
    )
    for name in effects if comparison.is_repeatable else ():
        pairs = comparison.list_pairs(name)
        if any(a.list_participants() != b.list_participants() for a, b in pairs):
            yield f"{name}: the app chose other clients or rounds, which adds noise."
    lossless = effects.get("identity()")
    if lossless and any(gap.mean for gap in lossless.differences.values()):
        yield "identity() is lossless, but the server's sums can round differently."
    failures: dict[str, str] = {}
    warnings: dict[str, str] = {}
    for name in reversed(effects):  # the first column with a message names it
        for _, run in comparison.list_pairs(name):
            failures |= dict.fromkeys(run.failures[:1], name)
            if name != PLAIN:  # a longer warning is a table of costly arrays
                warnings |= {text: name for text in run.warnings if "\n" not in text}
    for kind, texts in (("Failed reply", failures), ("Warning", warnings)):
        for text, name in list(texts.items())[:_MAX_WARNINGS]:
            yield f"{kind} with {name}: {text:.500}"


def _describe_rounds(comparison: Measurements, metrics: list[str]) -> Iterator[str]:
    """Say which values do not describe the end of the whole run."""
    plain = comparison.runs[PLAIN][0]
    for metric in metrics:
        if is_before_training(plain, metric):
            yield f"{metric} is only reported before the global model is trained."
        elif (last := max(plain.curves[metric])) < plain.num_rounds:
            yield f"{metric} is from round {last}, the last one that reports it."
    stops = {
        f"{name} by {run.caught_exception} in round {run.num_rounds}": None
        for name in comparison.runs
        for _, run in comparison.list_pairs(name)
        if run.caught_exception
    }
    if stops:
        yield f"Ended by an exception that the script caught: {join_names([*stops])}."
    if plain.late_error:
        yield (
            f"The app crashed after round {plain.num_rounds}, also with plain Flower; "
            f"the table has the finished rounds. {plain.late_error:.500}"
        )
    if plain.num_federations > 1:
        yield (
            f"The script starts {plain.num_federations} federations. The table has the "
            "bytes of all, but only the last value of each metric."
        )


def _describe_overhead(effects: Mapping[str, Effect]) -> Iterator[str]:
    """Say what remains of the savings in a deployment, if that is clearly less."""
    savings = [
        f"{describe_saving(effect.ratio_network)} with {name}"
        for name, effect in effects.items()
        if effect.has_notable_overhead
    ]
    if savings:
        yield (
            "Flower's overhead is large for messages of this size. Counting it on both "
            f"sides, the network would carry an estimated {', and '.join(savings)}."
        )


def _describe_first_exception(comparison: Measurements) -> str:
    for name in comparison.runs:
        for _, run in comparison.list_pairs(name):
            if run.client_errors:
                return f"A client raised with {name}:\n{run.client_errors[0]}"
    return ""


def _describe_repetition(comparison: Measurements) -> str:
    if comparison.repetition is None:
        return "It was not checked whether the app is repeatable."
    if error := comparison.repetition.error:
        return f"The app is not repeatable: a second plain run failed. {error}"
    timers = comparison.list_timers()
    gaps = [
        f"{name} by {choose_unit(comparison, name).format_amount(gap)}"
        for name, gap in comparison.subtract_repetition().items()
        if name not in timers
    ]
    changes = ", ".join(gaps[:4])
    if comparison.changed_files and not comparison.is_repeatable:
        return (
            f"Two plain runs with the same seed differ in {changes or 'their messages'}"
            ", probably because of the changed files."
        )
    if not comparison.is_repeatable:
        return (
            "The app is not repeatable: two plain runs with the same seed differ in "
            f"{changes or 'their messages'}. The table includes that noise. Seed the "
            "app's own random generators, or use more seeds."
        )
    if changes:
        return f"Two plain runs had the same models, but differ in {changes}."
    return "The runs are paired: plain Flower gave the same result twice."


def _format_speed(bits_per_second: float) -> str:
    rounded = float(f"{bits_per_second / 1e6:.2g}")
    return f"{rounded:,g} Mbit/s" if rounded else "never"


def _fill(notes: Iterable[str]) -> str:
    return "\n".join(wrap_text(_escape(" ".join(note.split()))) for note in notes)


def _escape(text: str) -> str:
    return "".join(x if x.isprintable() else repr(x)[1:-1] for x in text)
