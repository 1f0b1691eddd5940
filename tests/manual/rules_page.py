"""Write the tables of reasons: ``python -m tests.manual.rules_page``."""

from __future__ import annotations

import re
from pathlib import Path

from fl_lowrank.plan.rules import Reason

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "lossless-arrays.md"
#: A table's mark names its first and its last reason.
_TABLE = re.compile(r"^(<!-- reasons: (\S+)\.\.(\S+) -->\n)(?:\|.*\n)*", re.MULTILINE)
#: Settings and wildcards, which Markdown must show as code.
_CODE = re.compile(r'\w+=(?:\[\.\.\.\]|True|"\w+")?|\*')


def _format_row(reason: Reason, *, shows_mode: bool) -> str:
    rule, notes = reason.rule, [reason.rule.mode] * shows_mode
    if rule.up and not (rule.down or rule.is_shared):
        notes.append("uplink")
    if rule.down and not rule.up:
        notes.append("downlink")
    text = _CODE.sub(r"`\g<0>`", rule.message)
    if rule.setting and not rule.setting.endswith("compresses it anyway"):
        text += "<br>*Remedy:* " + _CODE.sub(r"`\g<0>`", rule.setting)
    name = f"`{reason}`<br>{', '.join(notes)}" if notes else f"`{reason}`"
    return f"| {name} | {text} |\n"


def _format_table(found: re.Match[str]) -> str:
    every = list(Reason)
    reasons = every[every.index(found[2]) : every.index(found[3]) + 1]
    shows_mode = len({reason.rule.mode for reason in reasons}) > 1
    rows = "".join(_format_row(reason, shows_mode=shows_mode) for reason in reasons)
    heading = "Reason, mode" if shows_mode else "Reason"
    return f"{found[1]}| {heading} | The array ... |\n|---|---|\n{rows}"


def render() -> str:
    """Return the page with up-to-date tables."""
    return _TABLE.sub(_format_table, PAGE.read_text(encoding="utf-8"))


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
