"""The advice of a report: the costliest arrays, and the lines that an app lacks."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Mapping

from fl_lowrank.strategies.advice import format_array_table
from fl_lowrank.strategies.ledger import format_size

from .effect import Effect
from .measurements import Measurements
from .record import RunRecord

WIDTH = 88
#: A lower compression ratio is explained by the costliest arrays.
_GOOD_RATIO = 10.0
#: A lower one is not worth a change to the app.
USEFUL_RATIO = 1.2
_NUM_ARRAYS = 4
_DOMINANT_SHARE = 0.5
#: Flower's own overhead exceeds messages of up to this size.
_TINY_BYTES = 2000
_PRECISE = "waterfill(nmse=0.0001)"


def list_next_steps(
    comparison: Measurements, effects: Mapping[str, Effect]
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
            lines += textwrap.wrap(line, WIDTH, subsequent_indent="    ")
        yield "\n".join(lines)
    if useful := [name for name in names if effects[name].ratio > USEFUL_RATIO]:
        yield "\n".join(_list_lines(plain, {n: comparison.settings[n] for n in useful}))
        yield from _advise_initial_arrays(comparison.list_pairs(useful[0])[0][1])
    else:
        yield "None of these settings saves much traffic in this app."


def suggest_untried_setting(comparison: Measurements) -> str:
    """Name settings that are more precise than the compared ones."""
    tried = comparison.settings.values()
    if {"preset": "default"} not in tried:
        return "--presets default"
    if {"uplink": _PRECISE} not in tried:
        return f'--uplink "{_PRECISE}" and --downlink none'
    return f'uplink="{_PRECISE}" together with downlink=None in the app'


def _list_lines(
    plain: RunRecord, settings: Mapping[str, Mapping[str, str]]
) -> Iterator[str]:
    """Yield the lines of code that the app lacks for each of the settings."""
    if not (plain.has_mod or plain.has_client_app):
        yield "Wrap the client, in client_fn or before start_client:"
        yield "  from fl_lowrank.clients import CompressedClient"
        yield "  client = CompressedClient(client)"
    elif not plain.has_mod:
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


def _advise_initial_arrays(run: RunRecord) -> Iterator[str]:
    """Yield a remedy if the clients' first models are most of the downlink."""
    calls = [x for x in run.calls if x.kind.startswith(("train", "evaluate"))]
    first = sum({call.client: call.bytes_down for call in reversed(calls)}.values())
    share = first / sum(call.bytes_down for call in run.calls)
    if share > _DOMINANT_SHARE:
        start = "CompressionMod(" if run.has_client_app else "CompressedClient(client, "
        yield (
            f"First models are {share:.0%} of the downlink. If clients can build or "
            f"load the initial model:\n  {start}initial_arrays=model)"
        )
