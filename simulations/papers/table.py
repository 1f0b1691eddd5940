"""The claims and their verdicts as a table, for a terminal and for Markdown."""

import math
import re
from collections.abc import Callable
from pathlib import Path

from rich.table import Table

from .measured import Measured, NotMeasured
from .study import Claim, Finding, Study

_COLUMNS = ("Claim", "Verdict", "Measured", "Reported in the paper")
_MISSING = "not yet measured"
_BLOCK = re.compile(r"(?<=<!-- claims: )([\w-]+)( -->\n).*?(?=<!-- end -->)", re.DOTALL)


def command(name: str) -> str:
    """Return the command that measures a paper's claims."""
    return f"fl-lowrank simulate papers {name}"


def terminal_table(name: str, study: Study, measured: Measured) -> Table:
    """Tabulate a paper's claims and open questions for the terminal.

    A claim's fields are rows, since four columns are too narrow for spec strings.
    """
    title = f"{study.title}: {command(name)}"
    table = Table(title=title, title_justify="left", show_header=False)
    table.add_column(style="bold", max_width=len("Reported in"))
    table.add_column(overflow="fold")
    for claim in (*study.claims, *study.questions):
        found = _found(claim, measured)
        cut = f"shortened run: {found.cut}" if found and found.cut else ""
        parts = (found.figure, found.details, cut) if found else (_MISSING,)
        shown = "\n".join(filter(None, parts))
        cells = claim.text, _verdict(found), shown, claim.figure
        for heading, cell in zip(_COLUMNS, cells, strict=True):
            if cell:
                table.add_row(heading, cell)
        table.add_section()
    return table


def markdown_table(name: str, study: Study, measured: Measured) -> str:
    """Tabulate a paper's claims in Markdown, each with its main result."""
    head, *body = _verdict_rows(study, measured)
    rows = [head, ("---",) * len(head), *body]
    table = "\n".join(f"| {' | '.join(row)} |" for row in rows)
    minutes = max(math.ceil(measured.minutes()), 1)
    short = " --short" if study.short else ""
    return (
        f"{study.source} To reproduce: `{command(name)}{short}` ({minutes} min of CPU "
        f"time).\n\n{table}\n"
    )


def with_tables(text: str, write: Callable[[str], str]) -> str:
    """Regenerate the tables of a Markdown document.

    Each table is between ``<!-- claims: NAME -->`` and ``<!-- end -->``.
    """
    return _BLOCK.sub(lambda found: f"{found[1]}{found[2]}{write(found[1])}", text)


def _verdict_rows(study: Study, measured: Measured) -> list[tuple[str, ...]]:
    """Return the headings, and each claim with its verdict and main result."""
    rows: list[tuple[str, ...]] = [_COLUMNS]
    for claim in study.claims:
        found = _found(claim, measured)
        figure = found.figure if found else _MISSING
        rows.append((claim.text, _verdict(found), figure, claim.figure))
    if any(claim.figure for claim in study.claims):
        return rows
    return [row[:-1] for row in rows]


def _found(claim: Claim, measured: Measured) -> Finding | None:
    try:
        return claim.judge(measured)
    except NotMeasured:
        return None


def _verdict(found: Finding | None) -> str:
    if found is None:
        return ""
    return found.verdict.value + (" (shortened run)" if found.cut else "")


def results_file(folder: Path, name: str) -> Path:
    """Return the path of the file with a paper's results."""
    return folder / f"{name}.json"
