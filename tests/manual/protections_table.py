"""Write the table of docs/tuning.md: ``python -m tests.manual.protections_table``."""

from __future__ import annotations

import re
from pathlib import Path

from fl_lowrank.defaults import MAX_ABSENCE, PRESETS
from fl_lowrank.downlink.precision import REFACTORED_NMSE
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.parsing.scheduled import parse_scheduled

PAGE = Path(__file__).parents[2] / "docs" / "tuning.md"
_TABLE = re.compile(r"^(<!-- protections.*-->\n)(?:\|.*\n)*", re.MULTILINE)


def _read_values(spec, field):
    """Return a setting of a spec string's `Waterfill` at its start and its end."""
    texts = parse_scheduled(spec).texts
    return [getattr(ModelCodec(texts[i]).shared_compressor, field) for i in (0, -1)]


def _format_range(spec, field):
    return " to ".join(f"{x:g}" for x in dict.fromkeys(_read_values(spec, field)))


def _format_pair(uplink, downlink):
    return f"{_format_range(uplink, 'nmse')}; {_format_range(downlink, 'updates')}"


def _format_absence(preset):
    _, usual = _read_values(preset.uplink, "nmse")
    return f"{min(preset.protections.absence_nmse, usual):g}"


def _format_switch(preset):
    own = preset.protections
    specs = own.switched_on, own.switched_on_with_optimizer
    return " / ".join(_format_range(spec, "updates") for spec in specs)


def _format_floor(preset):
    if preset.protections.refinement_floor:
        return "yes"
    return "with the bit limit" if preset.protections.max_bits else "no"


#: Each row's heading, its cell for a preset, and its cell for a written spec string.
_ROWS = (
    ("Usual error target; step", lambda p: _format_pair(*p), "as written"),
    (
        "With a [server optimizer](#server-optimizers)",
        lambda p: _format_pair(*p.protections.with_server_optimizer),
        "as written",
    ),
    (
        "With [control variates](#control-variates)",
        lambda p: _format_pair(*p.protections.with_variates),
        "a warning if looser",
    ),
    (
        'Error target with `feedback="plain"`',
        lambda p: _format_range(p.protections.uplink_without_feedback, "nmse"),
        "as written",
    ),
    (
        f"Error target after [over {MAX_ABSENCE} rounds of absence](#large-fleets)",
        _format_absence,
        "a warning if looser and biased, and most absences are that long",
    ),
    (
        "Step of `downlink=True`, without / with a server optimizer",
        _format_switch,
        "",
    ),
    (
        "[Bit limit](how-it-works.md#the-bit-limit) per entry",
        lambda p: f"{p.protections.max_bits:g}" if p.protections.max_bits else "none",
        "none",
    ),
    (
        "Error target if the server factorizes the model again",
        lambda p: f"{REFACTORED_NMSE:g}",
        "only `waterfill` with `nmse=` or `updates=`",
    ),
    (
        "Lossless single round, and the [reasons](lossless-arrays.md#reasons) "
        "`uneven` and `large-update`",
        lambda p: "yes",
        "only `waterfill` with `nmse=`",
    ),
    (
        "Limit on the bytes that `large-update` adds",
        _format_floor,
        "only with `most=`",
    ),
    (
        "Frozen arrays cost almost no downlink",
        lambda p: "yes",
        "only `waterfill` with `updates=`",
    ),
    (
        "Uplink with [client-side clipping](privacy.md#central-differential-privacy)",
        lambda p: "top-k",
        "an error if unsafe",
    ),
)


def render() -> str:
    """Return the page with an up-to-date table."""
    rows = [["", *(f"`{name}`" for name in PRESETS), "A written spec string"]]
    rows += [[name, *map(cell, PRESETS.values()), own] for name, cell, own in _ROWS]
    head, *body = (f"| {' | '.join(row)} |\n" for row in rows)
    table = head + "|---" * len(rows[0]) + "|\n" + "".join(body)
    return _TABLE.sub(lambda found: found[1] + table, PAGE.read_text(encoding="utf-8"))


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
