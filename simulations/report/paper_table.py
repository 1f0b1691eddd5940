"""``report --format``: the one table that a paper needs, as Markdown, LaTeX or CSV."""

import io
import re
from collections.abc import Callable, Mapping, Sequence

from .differences import Difference, find_baseline, name_baseline, subtract_baseline
from .spreadsheet import Row, write_rows
from .summary import METRIC_NAMES, Summary, choose_metrics
from .tables import format_kilobytes, format_megabytes

#: A column's name, and its unit.
type Header = tuple[str, str]

_MARKDOWN_SPECIAL = re.compile(r"[\\`*_\[\]<>|&~$]")
_LATEX_ESCAPES = str.maketrans(
    {character: rf"\{character}" for character in "&%$#_{}"}
    | {
        "\\": r"\textbackslash{}",
        "~": r"\textasciitilde{}",
        "^": r"\textasciicircum{}",
        "<": r"\textless{}",
        ">": r"\textgreater{}",
        "|": r"\textbar{}",
        '"': r"\texttt{\char34}",
        "`": r"\textasciigrave{}",
        "'": r"\textquotesingle{}",
        # Braces prevent ligatures, and keep these from the preceding \\.
        **{character: f"{{{character}}}" for character in "-*["},
    }
)


def format_markdown(summaries: Sequence[Summary]) -> str:
    """Return the table in GitHub's Markdown."""
    headers, rows = _tabulate(summaries)
    titles = [f"{name} ({unit})" if unit else name for name, unit in headers]
    lines = [
        [_escape_markdown(title) for title in titles],
        [":--", *["--:"] * (len(headers) - 1)],
        *([_escape_markdown(name), *numbers] for name, *numbers in rows),
    ]
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def format_latex(summaries: Sequence[Summary]) -> str:
    """Return the table as a ``tabular`` with the rules of booktabs."""
    headers, rows = _tabulate(summaries)
    names, units = zip(*headers, strict=True)

    def join(cells: Sequence[str]) -> str:
        return " & ".join(cells) + r" \\"

    lines = [
        r"% Needs \usepackage{booktabs}.",
        rf"\begin{{tabular}}{{l{'r' * (len(headers) - 1)}}}",
        r"\toprule",
        join([_escape_latex(name) for name in names]),
        join([_escape_latex(unit and f"({unit})") for unit in units]),
        r"\midrule",
        *(join([_escape_latex(x), *map(_format_math, rest)]) for x, *rest in rows),
        r"\bottomrule",
        r"\end{tabular}",
    ]
    return "\n".join(lines) + "\n"


def format_csv(summaries: Sequence[Summary]) -> str:
    """Return the table with unrounded numbers, in the units of summary.csv."""
    metrics, rows = choose_metrics(summaries), []
    for summary in summaries:
        baseline = find_baseline(summary, summaries)
        row: Row = {"setting": summary.name, "num_seeds": len(summary.runs)}
        row["baseline"] = baseline.name if baseline else None
        for metric in metrics:
            row[metric], row[f"{metric}_std"] = summary.describe_result(metric)
            found = subtract_baseline(summary, summaries, metric)
            name = f"{metric}_difference" + ("" if metric == "loss" else "_points")
            row[name] = found.mean if found else None
            interval = found.interval if found else None
            row[f"{name}_low"], row[f"{name}_high"] = interval or (None, None)
        row["message_bytes"] = summary.message_bytes or None
        row["uplink_bytes"], row["downlink_bytes"] = (
            summary.bytes_up,
            summary.bytes_down,
        )
        rows.append(row)
    text = io.StringIO()
    write_rows(text, rows, line_end="\n")
    return text.getvalue()


FORMATS: Mapping[str, Callable[[Sequence[Summary]], str]] = {
    "markdown": format_markdown,
    "latex": format_latex,
    "csv": format_csv,
}


def _tabulate(summaries: Sequence[Summary]) -> tuple[list[Header], list[list[str]]]:
    """Return the headers, and the rounded cells of each row; the first is its name."""
    columns: list[tuple[Header, list[str]]] = [
        (("Setting", ""), [summary.name for summary in summaries])
    ]
    has_seeds = any(len(summary.runs) > 1 for summary in summaries)
    metric = choose_metrics(summaries)[-1]  # a page has no room for two
    units = ["nats" if metric == "loss" else "%", *["± SD"] * has_seeds]
    results = [_format_result(summary, metric) for summary in summaries]
    columns.append(((METRIC_NAMES[metric], ", ".join(units)), results))
    found = [subtract_baseline(summary, summaries, metric) for summary in summaries]
    if any(found):
        units = ["nats" if metric == "loss" else "points"]
        units += ["95% CI"] * any(x and x.interval for x in found)
        header = f"vs. {name_baseline(summaries)}", ", ".join(units)
        columns.append((header, [_format_difference(x, metric) for x in found]))
    if any(summary.fit for summary in summaries):
        sizes = [format_kilobytes(summary.message_bytes) for summary in summaries]
        columns.append((("Message", "kB"), sizes))
    columns += (
        (("Uplink", "MB"), [format_megabytes(x.bytes_up) for x in summaries]),
        (("Downlink", "MB"), [format_megabytes(x.bytes_down) for x in summaries]),
    )
    headers, cells = zip(*columns, strict=True)
    return list(headers), [list(row) for row in zip(*cells, strict=True)]


def _format_result(summary: Summary, metric: str) -> str:
    factor, digits = (1, 3) if metric == "loss" else (100, 2)
    numbers = (x for x in summary.describe_result(metric) if x is not None)
    return " ± ".join(f"{factor * x:.{digits}f}" for x in numbers)


def _format_difference(difference: Difference | None, metric: str) -> str:
    if difference is None:
        return ""
    form = "+z.3f" if metric == "loss" else "+z.2f"
    text = f"{difference.mean:{form}}"
    if interval := difference.interval:
        text += f" [{interval[0]:{form}}, {interval[1]:{form}}]"
    return text


def _escape_markdown(text: str) -> str:
    return _MARKDOWN_SPECIAL.sub(r"\\\g<0>", " ".join(text.split()))


def _escape_latex(text: str) -> str:
    return " ".join(text.split()).translate(_LATEX_ESCAPES).replace("±", r"$\pm$")


def _format_math(cell: str) -> str:
    return cell and "$" + cell.replace("±", r"\pm").replace(" [", r"\;[") + "$"
