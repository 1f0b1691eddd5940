"""The layout shared by the result tables."""

from __future__ import annotations

import math
from collections.abc import Iterable

from rich.table import Table

#: Keeps the names of the settings readable in a narrow terminal.
_MIN_NAME_WIDTH = 12


def new_table(headers: Iterable[str], caption: str, title: str | None = None) -> Table:
    """Create a table with a column of setting names, then a numeric one per header.

    Only the names wrap, so a header needs its own line breaks to fit 80 columns.
    """
    table = Table(
        title=title,
        title_justify="left",
        caption=caption,
        caption_justify="left",
        show_edge=False,
        padding=(0, 0, 0, 1),
        pad_edge=False,
    )
    table.add_column("Setting", overflow="fold", min_width=_MIN_NAME_WIDTH)
    for header in headers:
        table.add_column(header, justify="right", overflow="fold", no_wrap=True)
    return table


def format_megabytes(size_bytes: float) -> str:
    """Format bytes as megabytes, with at least three significant digits."""
    size, digits = size_bytes / 1e6, 2 if size_bytes < 1e9 else 0
    if 0 < size < 1:
        digits -= math.floor(math.log10(size))
    return f"{size:.{digits}f}"
