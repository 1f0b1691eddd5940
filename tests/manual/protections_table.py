"""Write the presets' tables: ``python -m tests.manual.protections_table``."""

from __future__ import annotations

import re
from pathlib import Path

from fl_lowrank.defaults import MAX_ABSENCE, MAX_COUNTED_ABSENCE, PRESETS
from fl_lowrank.downlink.precision import REFACTORED_NMSE, START_NMSE
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.parsing.scheduled import parse_scheduled

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "presets.md"
_TABLE = re.compile(r"^(<!-- protections: (.*) -->\n)(?:\|.*\n)*", re.MULTILINE)


def _read_values(spec, field):
    """Return a setting of a spec string's `Waterfill` at its start and its end."""
    texts = parse_scheduled(spec).texts
    return [getattr(ModelCodec(texts[i]).shared_compressor, field) for i in (0, -1)]


def _format_range(spec, field):
    return " to ".join(f"{x:g}" for x in dict.fromkeys(_read_values(spec, field)))


def _format_target(uplink):
    return _format_range(uplink, "nmse")


def _format_step(downlink):
    return _format_range(downlink, "updates")


def _format_absence(preset):
    _, usual = _read_values(preset.uplink, "nmse")
    return f"{min(preset.protections.absence_nmse, usual):g}"


def _format_floor(preset):
    if preset.protections.refinement_floor:
        return "yes"
    return "with the bit limit" if preset.protections.max_bits else "no"


def _format_size_floor(preset):
    size = preset.protections.size_floor
    return f"{size:,}" if size else "none"


_OPTIMIZER = "With a [server optimizer](#server-optimizers)"
_VARIATES = "With [control variates](#control-variates)"
_UNCHANGED = "Not adjusted."
_WARNS = f"{_UNCHANGED} The log warns if it allows a larger error."
_NEEDS_TARGET = "Only `waterfill` with `nmse=` has this protection."

#: Each row's heading, its cell for a preset, and its cell for the user's spec string.
_ERROR_TARGETS = (
    ("Usually", lambda p: _format_target(p.uplink), "Your own target."),
    (
        _OPTIMIZER,
        lambda p: _format_target(p.protections.with_server_optimizer.uplink),
        _UNCHANGED,
    ),
    (_VARIATES, lambda p: _format_target(p.protections.with_variates.uplink), _WARNS),
    (
        'Without error feedback (`feedback="plain"`)',
        lambda p: _format_target(p.protections.uplink_without_feedback),
        _UNCHANGED,
    ),
    (
        f"At most, for a client that has [not trained for over {MAX_ABSENCE} rounds]"
        "(#large-fleets)",
        _format_absence,
        f"{_UNCHANGED} If most sampled clients were absent for that long, the log "
        "warns of a biased compressor with error feedback that allows a larger error.",
    ),
    (
        "If the server factorizes the model in each round, as by an SVD",
        lambda p: f"{REFACTORED_NMSE:g}",
        _NEEDS_TARGET,
    ),
)
_UPLINK = (
    (
        "[Size floor](#the-size-floor): a small model's size target in bytes, also on "
        "the downlink",
        _format_size_floor,
        _UNCHANGED,
    ),
    (
        "The largest factor on the size target, if [clients train rarely]"
        "(#sampled-clients)",
        lambda p: str(MAX_COUNTED_ABSENCE if p.protections.scales_with_absence else 1),
        _UNCHANGED,
    ),
    (
        "A run of one round sends its updates losslessly (Message API)",
        lambda p: "yes",
        _NEEDS_TARGET,
    ),
    (
        "Entries of very different scales are rounded relative to their own size "
        "([`uneven`](reasons.rst))",
        lambda p: "yes",
        _NEEDS_TARGET,
    ),
    (
        "An update that is large relative to the model gets more bytes "
        "([`large-update`](reasons.rst))",
        lambda p: "yes",
        _NEEDS_TARGET,
    ),
    (
        "The additional bytes of such an update are limited",
        _format_floor,
        "Only if you set `most=`.",
    ),
    (
        "[Bit limit](../development/how-it-works.md#the-bit-limit): the bits per entry "
        "that a large model spends on its error target",
        lambda p: f"{p.protections.max_bits:g}" if p.protections.max_bits else "any",
        "No limit.",
    ),
    (
        "The compressor under [client-side clipping]"
        "(../how-to/privacy.md#central-differential-privacy)",
        lambda p: "top-k",
        "`SettingError` if it could increase an update's norm.",
    ),
)
_STEPS = (
    ("Usually", lambda p: _format_step(p.downlink), "Your own step."),
    (
        _OPTIMIZER,
        lambda p: _format_step(p.protections.with_server_optimizer.downlink),
        _UNCHANGED,
    ),
    (_VARIATES, lambda p: _format_step(p.protections.with_variates.downlink), _WARNS),
    (
        "With [`downlink=True`](downlink.md#settings)",
        lambda p: _format_step(p.protections.switched_on),
        "",
    ),
    (
        "With `downlink=True` and a server optimizer",
        lambda p: _format_step(p.protections.switched_on_with_optimizer),
        "",
    ),
)
_FIRST_MESSAGES = (
    (
        "A large array in a client's [first message](downlink.md#precision)",
        lambda p: f"{p.protections.start_factor * START_NMSE:f}".rstrip("0"),
        "That of `preset=`.",
    ),
)
#: The title and the rows of each table, by the name in its mark.
_TABLES = {
    "error targets": ("Error target", _ERROR_TARGETS),
    "uplink": ("Protection", _UPLINK),
    "steps": ("Quantization step", _STEPS),
    "first messages": ("Error limit", _FIRST_MESSAGES),
}


def _format_table(found: re.Match[str]) -> str:
    title, cases = _TABLES[found[2]]
    rows = [[title, *(f"`{name}`" for name in PRESETS), "Your own spec string"]]
    rows += [[name, *map(cell, PRESETS.values()), own] for name, cell, own in cases]
    head, *body = (f"| {' | '.join(row)} |\n" for row in rows)
    return found[1] + head + "|---" * len(rows[0]) + "|\n" + "".join(body)


def render() -> str:
    """Return the page with up-to-date tables."""
    return _TABLE.sub(_format_table, PAGE.read_text(encoding="utf-8"))


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
