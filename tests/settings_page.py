"""Generate docs/settings.md from docstrings: ``python -m tests.settings_page``."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from clients import CompressionMod
from strategies import Compressed, CompressedGrid, Ledger

PAGE = Path(__file__).parents[1] / "docs" / "settings.md"

_INTRODUCTION = """\
<!-- Generated from the docstrings by `python -m tests.settings_page`. Do not edit. -->

# Settings and metrics

This page lists the settings of the server-side wrappers and of the client mod, and the
metrics of the ledger. For advice, see [Choosing and tuning compression](tuning.md). For
the syntax of compressors and rules, see [Spec strings](spec-strings.md).
"""
_LEDGER = """\
`strategy.ledger.round(number)` returns these metrics for one round, and
`strategy.ledger.rounds()` for all rounds. A `CompressedGrid` has them in `grid.ledger`.
"""
_SECTION = re.compile(r"^(\w[\w ]*)\n-{3,}\n", re.MULTILINE)
#: An entry of a numpydoc section: a line with its names, and an indented description.
_ENTRY = re.compile(r"^(\S.*)\n((?:\n* +\S.*\n)+)", re.MULTILINE)


def sections(documented: object) -> dict[str, str]:
    """Split a numpydoc docstring by heading; the text before the first has key ""."""
    summary, *rest = _SECTION.split(f"{inspect.getdoc(documented)}\n")
    return {"": summary, **dict(zip(rest[::2], rest[1::2], strict=True))}


def parameters(function: Callable[..., Any]) -> Iterator[tuple[list[str], str, str]]:
    """Yield the names, type and description of each entry under "Parameters"."""
    for head, description in _ENTRY.findall(sections(function)["Parameters"]):
        names, _, type_ = head.partition(" : ")
        yield names.split(", "), type_, description


def _markdown(text: str) -> str:
    """Convert reStructuredText to one line of Markdown."""
    return " ".join(text.replace("``", "`").split())


def _settings(function: Callable[..., Any]) -> str:
    """Format the parameters as a list, with the defaults of the signature."""
    signature, items = inspect.signature(function).parameters, []
    for names, type_, description in parameters(function):
        details = [type_.removesuffix(", optional")] if type_ else []
        default = signature[names[0]].default
        if len(names) == 1 and default is not inspect.Parameter.empty:
            details.append(f"default `{default!r}`".replace("'", '"'))
        head = ", ".join(f"**`{name}`**" for name in names)
        head += f" ({'; '.join(details)})" if details else ""
        items.append(f"- {head}\n\n  {_markdown(description)}\n")
    return "\n".join(items)


def _metrics() -> str:
    """Format the docstring of `Ledger.round`, with its entries as a table."""
    text = "\n".join(sections(Ledger.round).values()).partition("\n")[2]
    entries = [entry for entry in _ENTRY.findall(text) if entry[0].startswith("``")]
    rows = [
        f"| {_markdown(keys)} | {_markdown(meaning)} |\n" for keys, meaning in entries
    ]
    return "".join(["| Key | Meaning |\n", "|---|---|\n", *rows])


def render() -> str:
    """Return the text of the page."""
    return "\n".join(
        [
            _INTRODUCTION,
            "## `Compressed`\n",
            _settings(Compressed),
            "## `Compressed.start`\n",
            _settings(Compressed.start),
            "## `CompressedGrid`\n",
            _settings(CompressedGrid),
            "## `CompressionMod`\n",
            _settings(CompressionMod),
            "## Ledger metrics\n",
            _LEDGER,
            _metrics(),
        ]
    )


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")
