"""Write the rules into docs/lossless-arrays.md: ``python -m tests.rules_page``."""

from __future__ import annotations

import re
from pathlib import Path

from fl_lowrank.plan.rules import Reason

PAGE = Path(__file__).parents[1] / "docs" / "lossless-arrays.md"
_TABLE = re.compile(r"^\| Reason \|.*\n(?:\|.*\n)*", re.MULTILINE)
#: Settings and wildcards, which Markdown must show as code.
_CODE = re.compile(r"CompressionMod\(.*?\)|\w+=(?:\[\.\.\.\]|True)?|\*")


def describe_links(reason: Reason) -> str:
    """Return where a rule applies, as its predicates tell."""
    rule = reason.rule
    if rule.up and not (rule.down or rule.is_shared):
        return "uplink"
    if rule.down and not rule.up:
        return "downlink"
    return "both links" if rule.name or rule.up else "message"


def render() -> str:
    """Return the page with an up-to-date table."""
    lines = [
        "| Reason | Scope | The array ... | Mode | To change that |",
        "|---" * 5 + "|",
    ]
    for reason in Reason:
        rule = reason.rule
        message, setting = (
            _CODE.sub(r"`\g<0>`", t) for t in (rule.message, rule.setting)
        )
        scope = describe_links(reason)
        lines.append(f"| `{reason}` | {scope} | {message} | {rule.mode} | {setting} |")
    page = PAGE.read_text(encoding="utf-8")
    return _TABLE.sub(lambda _: "\n".join([*lines, ""]), page, count=1)


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
