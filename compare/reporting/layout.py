"""Fits the text of a comparison to the terminal, which would break it inside words."""

import shutil
import sys
import textwrap
from collections.abc import Sequence
from itertools import zip_longest

_MAX_TEXT_WIDTH = 88
_GAP = "   "


def wrap_text(text: str, indent: str = "") -> str:
    """Wrap a paragraph, but keep the names of files and options in one piece."""
    return textwrap.fill(
        text,
        min(_measure_terminal(), _MAX_TEXT_WIDTH),
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )


def format_table(rows: Sequence[Sequence[str]]) -> str:
    """Align rows that start with a label; columns that do not fit continue below."""
    first, *columns = zip_longest(*rows, fillvalue="")
    labels = [label.ljust(max(map(len, first))) for label in first]
    blocks: list[list[str]] = []
    for column in columns:
        cells = [_GAP + cell.rjust(max(map(len, column))) for cell in column]
        if not blocks or len(blocks[-1][0] + cells[0]) > _measure_terminal():
            blocks.append(labels)
        blocks[-1] = [line + cell for line, cell in zip(blocks[-1], cells, strict=True)]
    return "\n\n".join("\n".join(map(str.rstrip, block)) for block in blocks)


def _measure_terminal() -> int:
    """Return the number of columns; a file has no limit."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else sys.maxsize
