"""``--format``: the one table that a paper needs, as Markdown, LaTeX or CSV."""

import csv
import io
import math
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TextIO

from .facets import describe_sweep
from .latex import escape_latex
from .rows import Metric, PaperRow, PaperRows, Result, name_column

type Row = dict[str, str | float | None]
#: A column's name, and its unit.
type Header = tuple[str, str]
type Column = tuple[Header, list[str]]

#: A spreadsheet evaluates a cell that starts with one of these characters.
_FORMULA_STARTS = ("=", "+", "-", "@")
_MARKDOWN_SPECIAL = re.compile(r"[\\`*_\[\]<>|&~$]")


def format_markdown(paper: PaperRows) -> str:
    """Return the table in GitHub's Markdown."""
    headers, rows = _tabulate(paper)
    titles = [f"{name} ({unit})" if unit else name for name, unit in headers]
    lines = [
        [_escape_markdown(title) for title in titles],
        [":--", *["--:"] * (len(headers) - 1)],
        *([_escape_markdown(name), *numbers] for name, *numbers in rows),
    ]
    table = "".join(f"| {' | '.join(cells)} |\n" for cells in lines)
    notes = " ".join(map(_escape_markdown, _list_notes(paper)))
    return f"{table}\n{notes}\n" if notes else table


def format_latex(paper: PaperRows) -> str:
    """Return the table as a ``tabular`` with the rules of booktabs."""
    headers, rows = _tabulate(paper)
    names, units = zip(*headers, strict=True)

    def join(cells: Sequence[str]) -> str:
        return " & ".join(cells) + r" \\"

    lines = [
        r"% Needs \usepackage{booktabs}.",
        rf"\begin{{tabular}}{{l{'r' * (len(headers) - 1)}}}",
        r"\toprule",
        join([escape_latex(name) for name in names]),
        join([escape_latex(unit and f"({unit})") for unit in units]),
        r"\midrule",
        *(join([escape_latex(x), *map(_format_math, rest)]) for x, *rest in rows),
        r"\bottomrule",
        r"\end{tabular}",
    ]
    if notes := [escape_latex(note) for note in _list_notes(paper)]:
        lines += [r"\par\smallskip", r"\parbox{\linewidth}{\footnotesize", *notes, "}"]
    return "\n".join(lines) + "\n"


def format_csv(paper: PaperRows) -> str:
    """Return one line for each row, with unrounded numbers in the app's units."""
    settings = dict.fromkeys(key for row in paper.rows for key in row.sweep)
    lines = []
    for row in paper.rows:
        line: Row = {"setting": row.name, "num_seeds": row.num_seeds}
        line["baseline"] = row.baseline
        for metric in paper.metrics:
            result, is_score = row.results[metric], metric.difference_unit == "points"
            line[metric.key], line[f"{metric.key}_std"] = result.mean, result.deviation
            name = f"{metric.key}_difference" + "_points" * is_score
            line[name] = result.difference
            line[f"{name}_low"], line[f"{name}_high"] = result.interval or (None, None)
        line["message_bytes"] = row.message_bytes or None
        line["uplink_bytes"], line["downlink_bytes"] = row.bytes_up, row.bytes_down
        line["method"], line["target_bytes"] = row.method, row.target
        lines.append(line | {name_column(key): row.sweep.get(key) for key in settings})
    text = io.StringIO()
    write_rows(text, lines, line_end="\n")
    return text.getvalue()


FORMATS: Mapping[str, Callable[[PaperRows], str]] = {
    "markdown": format_markdown,
    "latex": format_latex,
    "csv": format_csv,
}


def print_table(paper: PaperRows, form: str, caveats: Iterable[str]) -> None:
    """Print a table, and to standard error the caveats and what a CSV cannot hold."""
    print(FORMATS[form](paper), end="", flush=True)
    notes = [*_describe_averages(paper), *paper.notes] if form == "csv" else []
    for note in filter(None, dict.fromkeys([*notes, *caveats])):
        print(note, file=sys.stderr)


def write_rows(file: TextIO, rows: Sequence[Row], line_end: str = "\r\n") -> None:
    """Write rows with equal keys, so that a spreadsheet reads no text as a formula."""
    # Without quotes, some spreadsheets would start a new cell at a semicolon.
    writer = csv.writer(file, quoting=csv.QUOTE_NONNUMERIC, lineterminator=line_end)
    writer.writerow(rows[0])
    writer.writerows(map(_escape_formula, row.values()) for row in rows)


def _escape_formula(value: str | float | None) -> str | float | None:
    if isinstance(value, str) and value.lstrip().startswith(_FORMULA_STARTS):
        return f"'{value}"
    return value


def format_megabytes(size_bytes: float) -> str:
    """Format bytes as megabytes, with at least three significant digits."""
    size, digits = size_bytes / 1e6, 2 if size_bytes < 1e9 else 0
    if 0 < size < 1:
        digits -= math.floor(math.log10(size))
    return f"{size:.{digits}f}"


def format_kilobytes(size_bytes: float) -> str:
    """Format bytes as kilobytes, with at least three significant digits."""
    return format_megabytes(1000 * size_bytes)


def _describe_averages(paper: PaperRows) -> Iterator[str]:
    for metric in paper.metrics[-1:]:
        if metric.average:
            yield f"{metric.title}: {metric.average}."


def _list_notes(paper: PaperRows) -> Iterator[str]:
    """Yield the sentences below a table: how to read it, and then the rows' notes."""
    yield from _describe_averages(paper)
    results = [row.results[x] for row in paper.rows for x in paper.metrics[-1:]]
    if any(x.deviation is not None for x in results):
        yield "± is the standard deviation over the seeds."
    if any(x.interval for x in results):
        yield "Brackets hold the 95% confidence interval, paired by seed."
    yield from paper.notes


def _tabulate(paper: PaperRows) -> tuple[list[Header], list[list[str]]]:
    """Return the headers, and the rounded cells of each line; the first is its name.

    A line has the rows that differ only in the setting `PaperRows.column`.
    """
    lines: dict[str, dict[str, PaperRow]] = {}
    for row in paper.rows:
        others = dict(row.sweep)
        value = others.pop(paper.column, "") if paper.column else ""
        name = ", ".join(filter(None, (row.heading, describe_sweep(others))))
        lines.setdefault(name if paper.column else row.name, {})[value] = row
    columns: list[Column] = [(("Setting", ""), list(lines))]
    for metric in paper.metrics[-1:]:  # a page has no room for two
        columns += _list_result_columns(paper, metric, list(lines.values()))

    def add_sizes(header: Header, format_size: Callable[[PaperRow], str]) -> None:
        cells = (list(map(format_size, line.values())) for line in lines.values())
        columns.append((header, list(map(_format_range, cells))))

    if any(row.target for row in paper.rows):
        add_sizes(("Message", "kB"), lambda row: format_kilobytes(row.message_bytes))
    add_sizes(("Uplink", "MB"), lambda row: format_megabytes(row.bytes_up))
    add_sizes(("Downlink", "MB"), lambda row: format_megabytes(row.bytes_down))
    headers, cells = zip(*columns, strict=True)
    return list(headers), [list(line) for line in zip(*cells, strict=True)]


def _list_result_columns(
    paper: PaperRows, metric: Metric, lines: Sequence[Mapping[str, PaperRow]]
) -> Iterator[Column]:
    """Yield the results and their differences, for each value of the swept setting."""
    for value in dict.fromkeys(value for line in lines for value in line):
        results = [x[value].results[metric] if value in x else Result() for x in lines]
        title = f"{metric.title}, {paper.column}={value}" if value else metric.title
        has_seeds = any(x.deviation is not None for x in results)
        unit = ", ".join(filter(None, (metric.unit, "± SD" * has_seeds)))
        yield (title, unit), [_format_result(x, metric) for x in results]
        if any(x.difference is not None for x in results):
            interval = "95% CI" * any(x.interval for x in results)
            unit = ", ".join(filter(None, (metric.difference_unit, interval)))
            cells = [_format_difference(x, metric) for x in results]
            yield (f"vs. {paper.baseline}", unit), cells


def _format_result(result: Result, metric: Metric) -> str:
    numbers = (x for x in (result.mean, result.deviation) if x is not None)
    return " ± ".join(f"{metric.factor * x:.{metric.digits}f}" for x in numbers)


def _format_difference(result: Result, metric: Metric) -> str:
    if result.difference is None:
        return ""
    form = f"+z.{metric.digits}f"
    text = f"{result.difference:{form}}"
    if interval := result.interval:
        text += f" [{interval[0]:{form}}, {interval[1]:{form}}]"
    return text


def _format_range(numbers: Sequence[str]) -> str:
    """Join the lowest and the highest of formatted numbers, if they differ."""
    low, high = min(numbers, key=float), max(numbers, key=float)
    return low if low == high else f"{low} to {high}"


def _escape_markdown(text: str) -> str:
    return _MARKDOWN_SPECIAL.sub(r"\\\g<0>", " ".join(text.split()))


def _format_math(cell: str) -> str:
    text = cell.replace("±", r"\pm").replace(" [", r"\;[").replace(" to ", "$ to $")
    return cell and f"${text}$"
