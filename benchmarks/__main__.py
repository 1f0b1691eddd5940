"""Measure the figures of the manual, and regenerate its tables and its pictures.

Only missing runs are measured: those that ``docs/results`` lacks, or holds with another
precision policy than today's. An interrupted command therefore continues where it
stopped. The command also records new and renamed constants, which outdate no run.

A run of an earlier release stays until it is measured again; its file names that
release.
"""

import argparse
from collections.abc import Sequence

from .manual.bars import report_missed_bars
from .manual.catalog import BENCHMARKS, load_results
from .manual.measuring import measure_missing
from .manual.pages import write_pages
from .manual.results import FOLDER


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure, and write the pages; return 1 if runs are lacking, or miss a bar."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    add = parser.add_argument
    add(
        "names",
        nargs="*",
        metavar="NAME",
        help=f"{', '.join(BENCHMARKS)}; default: all",
    )
    add("--renew", action="store_true", help="discard the stored runs first")
    add("--default", action="store_true", help="measure only the default settings")
    add("--jobs", type=int, default=2, help="runs at a time (default: %(default)s)")
    add("--pages", action="store_true", help="only regenerate tables and pictures")
    options = parser.parse_args(arguments)
    names = [] if options.pages else options.names or list(BENCHMARKS)
    if unknown := [name for name in names if name not in BENCHMARKS]:
        parser.error(f"expected one of {', '.join(BENCHMARKS)}, found {unknown[0]!r}")
    if options.renew:
        for name in names:
            (FOLDER / f"{name}.json").unlink(missing_ok=True)
    alone = [name for name in names if BENCHMARKS[name].needs_idle_machine]
    others = [name for name in names if name not in alone]
    measure_missing(others, options.jobs, only_default=options.default)
    measure_missing(alone, 1, only_default=options.default)
    for name in names:
        load_results(name).save()
    if missing := [name for name in BENCHMARKS if not load_results(name).is_complete]:
        print(f"To update the manual, also run: {parser.prog} {' '.join(missing)}")
        return 1
    write_pages()
    return int(report_missed_bars())


if __name__ == "__main__":
    raise SystemExit(main())
