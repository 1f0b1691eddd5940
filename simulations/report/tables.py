"""The layout shared by the result tables."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.segment import SegmentLines
from rich.table import Table
from rich.text import Text

_GAP = 2  # a rule and a space precede each column of numbers


@dataclass
class ResultTable:
    """A table with a column of labels, and then a column of numbers for each header.

    A label that is too wide for its column stands on a line of its own, above its
    numbers. No cell wraps, so a header needs its own line breaks to fit 80 columns.
    """

    headers: Sequence[str]
    caption: str = ""
    title: str = ""
    label_header: str = "Setting"
    _rows: list[tuple[str, Sequence[str]]] = field(default_factory=list, init=False)

    def add_row(self, label: str, *numbers: str) -> None:
        """Append a row; only its label may have several lines."""
        self._rows.append((label, numbers))

    def __rich_console__(
        self, console: Console, options: ConsoleOptions
    ) -> RenderResult:
        columns = zip(self.headers, *(cells for _, cells in self._rows), strict=True)
        room = options.max_width - sum(_GAP + max(map(_measure, x)) for x in columns)
        table = Table(show_edge=False, padding=(0, 0, 0, 1), pad_edge=False)
        table.add_column(self.label_header, no_wrap=True)
        for header in self.headers:
            table.add_column(header, justify="right", no_wrap=True)
        wide_labels = {}
        for label, numbers in self._rows:
            if _measure(label) > room:
                wide_labels[table.row_count] = label
                table.add_row("", *numbers)
            else:
                for i, part in enumerate(label.split("\n")):
                    table.add_row(Text(part), *(numbers if i == 0 else ()))
        if self.title:
            yield Text(self.title, "table.title")
        # A cell of rich cannot span columns, so wide labels go between the lines.
        lines = console.render_lines(table, options, pad=False)
        num_header_lines = len(lines) - table.row_count
        for row, line in enumerate(lines, -num_header_lines):
            if row in wide_labels:
                yield Text(wide_labels[row])
            yield SegmentLines([line], new_lines=True)
        if self.caption:
            yield Text(self.caption, "table.caption")


def _measure(cell: str) -> int:
    return max(map(cell_len, cell.split("\n")))


def format_accuracy(accuracy: float, deviation: float | None = None) -> str:
    """Format a share and its standard deviation in percent, as in "89.19 ± 0.51%"."""
    if deviation is None:
        return f"{accuracy:.2%}"
    return f"{100 * accuracy:.2f} ± {deviation:.2%}"
