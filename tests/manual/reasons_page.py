"""Generate docs/reference/reasons.md: ``python -m tests.manual.reasons_page``."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from fl_lowrank.plan.rules import Reason

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "reasons.md"

_INTRODUCTION = """\
<!-- Generated from `Reason` by `python -m tests.manual.reasons_page`. -->

# Reasons in the ledger

`strategy.ledger.arrays()` gives one of these reasons for the
[mode](guarantees.md#how-each-array-is-sent) in which each array was sent. If several
apply, an array's type and your settings come before any guess from its values. A reason
applies in both directions, unless it names one. A size limit never makes a lossless
array lossy.
"""
#: Settings and wildcards in a message, which are shown as code.
_CODE = re.compile(r'\w+=(?:\[\.\.\.\]|"\w+"|\w+)?|\*')


class _Section(NamedTuple):
    """A heading with the reasons from ``first`` to ``last``, in the rules' order."""

    heading: str
    first: Reason
    last: Reason
    remark: str = ""


_SECTIONS = (
    _Section("Uncompressed messages", Reason.OFF, Reason.SMALL_MODEL),
    _Section("By type or setting", Reason.OPAQUE, Reason.NAMED),
    _Section(
        "By values",
        Reason.FEW_VALUES,
        Reason.FROM_ZERO,
        "The library infers these reasons from the numbers in an array. A rule for the "
        "array's name in `uplink=` and `downlink=` overrides them, except `huge`.",
    ),
    _Section("Compressed arrays", Reason.DECAYED, Reason.SECURE),
    _Section(
        "Downlink arrays without a reference", Reason.ALTERNATING, Reason.NO_REFERENCE
    ),
    _Section("Other bytes", Reason.OVERHEAD, Reason.OVERHEAD),
)


def _format_row(reason: Reason) -> str:
    rule = reason.rule
    name = f"`{reason}`"
    if rule.up and not rule.down:
        name += " (uplink)"
    if rule.down and not rule.up:
        name += " (downlink)"
    message, setting = (_CODE.sub(r"`\g<0>`", x) for x in (rule.message, rule.setting))
    if "compresses it anyway" in setting:  # the section's remark says so
        setting = "a rule"
    return f"| {name} | {rule.mode} | {message} | {setting} |"


def _format_section(section: _Section) -> Iterator[str]:
    yield f"## {section.heading}\n"
    if section.remark:
        yield f"{section.remark}\n"
    yield "| Reason | Mode | The array ... | To change that |\n|---|---|---|---|"
    reasons = list(Reason)
    first, last = reasons.index(section.first), reasons.index(section.last)
    yield from map(_format_row, reasons[first : last + 1])
    yield ""


def render() -> str:
    """Return the text of the page."""
    lines = [line for section in _SECTIONS for line in _format_section(section)]
    return "\n".join([_INTRODUCTION, *lines])


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
