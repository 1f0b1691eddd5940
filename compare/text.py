"""A comparison as text: the table, how far to trust it, and what to do next."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING

from fl_lowrank.strategies.advice import format_array_table
from fl_lowrank.strategies.ledger import format_size

from .effect import (
    Difference,
    Effect,
    count_last_rounds,
    find_direction,
    read_last_values,
)
from .record import PLAIN, RunRecord

if TYPE_CHECKING:
    from .comparison import Comparison

_WIDTH = 88
_MAX_METRICS = 10
_MAX_WARNINGS = 3
#: A lower compression ratio is explained by the costliest arrays.
_GOOD_RATIO = 10.0
#: A lower one is not worth a change to the app.
_USEFUL_RATIO = 1.2
_NUM_ARRAYS = 4
#: Flower's own overhead exceeds messages of up to this size.
_TINY_BYTES = 2000


def format_report(comparison: Comparison) -> str:
    """Return all that the command prints."""
    effects = comparison.effects
    plain = comparison.runs[PLAIN][0]
    title = (
        f"{_count(comparison.num_clients, 'client')}, "
        f"{_count(plain.num_rounds, 'round')}, "
        f"{_count(effects[PLAIN].num_seeds, 'seed')}. Final metrics, as differences to "
        "plain Flower:"
    )
    rows = list(_list_rows(effects, plain))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = (
        "   ".join([row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:])])
        for row in rows
    )
    parts = [
        title,
        "\n".join(line.rstrip() for line in lines),
        "\n".join(textwrap.fill(note, _WIDTH) for note in list_notes(comparison)),
        *_list_next_steps(comparison, effects),
        "\n".join(comparison.list_violations()),
    ]
    return "\n\n".join(filter(None, parts))


def _list_rows(effects: Mapping[str, Effect], run: RunRecord) -> Iterator[list[str]]:
    plain, *others = effects.values()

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

    yield ["", *effects]
    shown = sorted(plain.metrics, key=lambda x: not find_direction(x))[:_MAX_METRICS]
    of_clients = [name for name in shown if name in plain.worst_client]
    for name in shown:
        value = plain.metrics[name]
        gaps = (_format_difference(x.differences.get(name), value) for x in others)
        yield [name, f"{value:{_choose_format(value)}}", *gaps]
        if name in of_clients[:1]:
            gaps = (_format_difference(x.worst_client.get(name), value) for x in others)
            yield ["  worst client", "", *gaps]
    yield format_traffic("uplink", lambda x: (x.bytes_up, x.ratio_up))
    yield format_traffic("downlink", lambda x: (x.bytes_down, x.ratio_down))
    yield format_traffic("total", lambda x: (x.bytes_up + x.bytes_down, x.ratio))
    last = f"  last {_count(count_last_rounds(run), 'round').removeprefix('1 ')}"
    yield format_traffic(last, lambda x: (x.bytes_last_rounds, x.ratio_last_rounds))
    seconds = f"{plain.cpu_seconds:.1f} s"
    yield format_row("CPU time", seconds, lambda x: f"{x.added_cpu_seconds:+.1f} s")
    failed = (f"{round(x.failed_replies, 2):g}" for x in effects.values())
    yield ["failed replies", *failed]
    yield format_row("saves time below", "", lambda x: _format_speed(x.break_even))
    for link in plain.saved_seconds:
        saved = (f"{x.saved_seconds[link]:,.1f} s" for x in others)
        yield [f"time saved at {link}", "", *saved]


def list_notes(comparison: Comparison) -> Iterator[str]:
    """Yield what a reader must know to judge the table."""
    effects = comparison.effects
    if comparison.is_interrupted:
        counts = ", ".join(f"{name} {x.num_seeds}" for name, x in effects.items())
        yield f"Interrupted. Finished runs: {counts}."
    if not (metrics := effects[PLAIN].metrics):
        yield (
            "The effect on quality is unknown: neither the replies nor a strategy hold "
            "metrics. --out keeps the log of each run, with what the app prints."
        )
    elif effects[PLAIN].num_seeds == 1:
        yield "With one seed, the noise is unknown; --seeds 3 adds standard errors."
    else:
        yield "± is the standard error over the seeds."
    if len(metrics) > _MAX_METRICS:
        yield f"--json and --out have all {len(metrics)} metrics."
    yield _describe_repetition(comparison)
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


def _describe_repetition(comparison: Comparison) -> str:
    if comparison.repetition is None:
        return "It was not checked whether the app is repeatable."
    if error := comparison.repetition.error:
        return f"The app is not repeatable: a second plain run failed. {error}"
    first = read_last_values(comparison.runs[PLAIN][0])
    second = read_last_values(comparison.repetition)
    gaps = {name: abs(second[name] - first[name]) for name in first if name in second}
    changes = ", ".join([f"{n} by {gap:.2g}" for n, gap in gaps.items() if gap > 0][:4])
    if not comparison.is_repeatable:
        return (
            "The app is not repeatable: two plain runs with the same seed differ in "
            f"{changes or 'their messages'}. The table includes that noise. Seed the "
            "app's own random generators, or use more seeds."
        )
    if changes:
        return f"Two plain runs had the same models, but differ in {changes}."
    return "The runs are paired: plain Flower gave the same result twice."


def _list_next_steps(
    comparison: Comparison, effects: Mapping[str, Effect]
) -> Iterator[str]:
    """Yield the costliest arrays of the first setting, and the lines to add."""
    if not (names := list(effects)[1:]):
        return
    plain, run = comparison.list_pairs(names[0])[0]
    if max(max(call.bytes_up, call.bytes_down) for call in plain.calls) <= _TINY_BYTES:
        size = format_size(_TINY_BYTES)
        yield f"No message exceeds {size}, so this app does not need compression."
        return
    rows = sorted(run.arrays, key=lambda row: -row["bytes"])[:_NUM_ARRAYS]
    rows = [row for row in rows if row["bytes"]]
    if effects[names[0]].ratio < _GOOD_RATIO and rows:
        lines = [
            f"With {names[0]}, the ratio is below {_GOOD_RATIO:g}x. Costliest arrays:"
        ]
        for line in format_array_table(rows).expandtabs(2).splitlines():
            lines += textwrap.wrap(line, _WIDTH, subsequent_indent="    ")
        yield "\n".join(lines)
    if useful := [name for name in names if effects[name].ratio > _USEFUL_RATIO]:
        yield "\n".join(_list_lines(plain, {n: comparison.settings[n] for n in useful}))
    else:
        yield "None of these settings saves much traffic in this app."


def _list_lines(
    plain: RunRecord, settings: Mapping[str, Mapping[str, str]]
) -> Iterator[str]:
    """Yield the lines of code that the app lacks for each of the settings."""
    if not plain.has_mod:
        yield "Add to the client, as the first of its mods:"
        yield "  from fl_lowrank.clients import CompressionMod"
        yield "  app = ClientApp(..., mods=[CompressionMod()])"
    wrapper = "CompressedGrid" if plain.has_own_loop else "Compressed"
    target = "grid" if plain.has_own_loop else "strategy"
    if not plain.own_settings:
        yield "Add to the server, with one of these settings:"
        yield f"  from fl_lowrank.strategies import {wrapper}"
    elif any(settings.values()):
        yield "The app compresses already. To choose a setting, write on the server:"
    for arguments in settings.values():
        for key, value in arguments.items():
            option = "" if value == "default" else f', {key}="{value}"'
            yield f"  {target} = {wrapper}({target}{option})"


def _choose_format(value: float) -> str:
    """Return the format that shows about four digits of a value."""
    if not value or not math.isfinite(value):
        return ".4f"
    exponent = math.floor(math.log10(abs(value)))
    return f".{max(3 - exponent, 0)}f" if -4 <= exponent < 7 else ".2e"


def _format_difference(difference: Difference | None, plain: float) -> str:
    if difference is None:
        return "-"
    form = _choose_format(max(abs(plain), abs(difference.mean)))
    error = difference.standard_error
    return f"{difference.mean:+z{form}}" + (
        "" if error is None else f" ± {error:{form}}"
    )


def _format_speed(bits_per_second: float) -> str:
    rounded = float(f"{bits_per_second / 1e6:.2g}")
    return f"{rounded:,g} Mbit/s" if rounded else "never"


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
