"""Write the presets' table: ``python -m tests.manual.protections_table``."""

import re
from pathlib import Path

from fl_lowrank.defaults import MAX_ABSENCE, PRESETS
from fl_lowrank.downlink.precision import REFACTORED_NMSE
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.parsing.scheduled import parse_scheduled

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "presets.md"
_TABLE = re.compile(
    r"^(<!-- protections: error targets -->\n)(?:\|.*\n)*", re.MULTILINE
)


def _read_targets(uplink):
    """Return the error target of a spec string's `Waterfill` at its start and end."""
    texts = parse_scheduled(uplink).texts
    return [ModelCodec(texts[i]).shared_compressor.nmse for i in (0, -1)]


def _format_target(uplink):
    return " to ".join(f"{x:g}" for x in dict.fromkeys(_read_targets(uplink)))


def _format_absence(preset):
    _, usual = _read_targets(preset.uplink)
    return f"{min(preset.protections.absence_nmse, usual):g}"


#: Each row's heading, and its cell for a preset.
_ERROR_TARGETS = (
    ("Usually", lambda p: _format_target(p.uplink)),
    (
        "With a [server optimizer](#server-optimizers)",
        lambda p: _format_target(p.protections.with_server_optimizer.uplink),
    ),
    (
        "With [control variates](#control-variates)",
        lambda p: _format_target(p.protections.with_variates.uplink),
    ),
    (
        'Without error feedback (`feedback="plain"`)',
        lambda p: _format_target(p.protections.uplink_without_feedback),
    ),
    (
        f"At most, for a client that has [not trained for over {MAX_ABSENCE} rounds]"
        "(#large-fleets)",
        _format_absence,
    ),
    (
        "If the server factorizes the model in each round, as by an SVD",
        lambda p: f"{REFACTORED_NMSE:g}",
    ),
)


def _format_table() -> str:
    rows = [["Error target", *(f"`{name}`" for name in PRESETS)]]
    rows += [[name, *map(cell, PRESETS.values())] for name, cell in _ERROR_TARGETS]
    head, *body = (f"| {' | '.join(row)} |\n" for row in rows)
    return head + "|---" * len(rows[0]) + "|\n" + "".join(body)


def render() -> str:
    """Return the page with an up-to-date table."""
    page = PAGE.read_text(encoding="utf-8")
    return _TABLE.sub(lambda found: found[1] + _format_table(), page)


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
