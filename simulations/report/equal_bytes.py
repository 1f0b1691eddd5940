"""The table, notes and figure of the rows that ``--uplink-bytes`` has fitted."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from fl_lowrank.compare.equal_bytes.fitting import describe_downlinks
from fl_lowrank.compare.paper import sizes_figure
from fl_lowrank.compare.paper.table import format_kilobytes

from ..storage.fits import read_fits
from .colors import choose_colors
from .paper import list_paper_rows
from .summary import Summary
from .tables import ResultTable


def tabulate_sizes(summaries: Sequence[Summary]) -> ResultTable | None:
    """Tabulate each fitted row's real size beside its target, if there are any."""
    table = ResultTable(
        ["Target\n(kB)", "Message\n(kB)", "Miss"],
        "Message: a client's mean message, over all rounds and seeds.",
        title="Equal bytes",
    )
    for row in summaries:
        if row.fit is not None:
            sizes = map(format_kilobytes, (row.fit.target, row.message_bytes))
            miss = row.message_bytes / row.fit.target - 1
            table.add_row(row.name, *sizes, f"{miss:+z.1%}")
    return table if any(row.fit for row in summaries) else None


def describe_misses(root: Path, summaries: Sequence[Summary]) -> Iterator[str]:
    """Name the rows that miss their size, the sizes without a row, and the downlink."""
    downlinks = []
    for row in summaries:
        if row.fit is not None:
            yield from row.fit.describe_miss(row.name, row.message_bytes)
            size = round(row.fit.target), *row.facets.sweep.items()
            downlinks.append((size, row.bytes_down))
    yield from dict.fromkeys(x.failure for x in read_fits(root).values() if x.failure)
    yield from describe_downlinks(downlinks)


def list_missing_rows(root: Path, names: Mapping[str, str]) -> list[str]:
    """Name each method that could not reach a size, by the user's `names`."""
    failed = (fit for fit in read_fits(root).values() if fit.failure)
    notes = (x.describe_failure(names.get(x.method, x.method)) for x in failed)
    return list(dict.fromkeys(notes))


def write_sizes_figure(path: Path, summaries: Sequence[Summary]) -> bool:
    """Plot the result against the message size; return False for a single size."""
    if len({row.fit.target for row in summaries if row.fit}) < 2:
        return False
    colors = choose_colors(summaries)
    sizes_figure.write_sizes_figure(path, list_paper_rows(summaries), colors)
    return True
