"""CPU time and RAM of reading a large CSV file as a dataset, against pandas.

``python -m benchmarks.table_reading`` writes a table of numeric columns and a label.
``pandas.read_csv`` only parses the file. ``--dataset`` also splits, standardizes and
checks the samples. Each reader runs in a new process, and its peak RAM is counted on
top of that of the imports. The fastest of several turns is shown.

With the default options, ``--dataset`` peaks at 2.5 times the file's size, and with
``--rows 200 --columns 20000`` at 4 times. The numbers have four decimals.
"""

import argparse
import multiprocessing
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import pandas as pd

from benchmarks.tools.peak_memory import measure_peak_bytes
from simulations.data import load_dataset

_BLOCK_CELLS = 800_000


def write_table(path: Path, num_rows: int, num_columns: int, gaps: float) -> None:
    """Write random numbers with four decimals, of which the share `gaps` is empty."""
    rng = np.random.default_rng(0)
    block_rows = max(_BLOCK_CELLS // num_columns, 1)
    for start in range(0, num_rows, block_rows):
        x = rng.normal(size=(min(block_rows, num_rows - start), num_columns)).round(4)
        x[rng.random(x.shape) < gaps] = np.nan
        block = pd.DataFrame(x).add_prefix("x")
        block["label"] = rng.choice(["no", "yes"], len(x))
        block.to_csv(path, mode="a", header=not start, index=False)


def measure(read: Callable[[str], object], path: Path) -> tuple[float, int]:
    """Return the CPU seconds of a reader, and the bytes that it adds to the peak."""
    before, start = measure_peak_bytes(), time.process_time()
    read(str(path))
    return time.process_time() - start, measure_peak_bytes() - before


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the time and the RAM of both readers."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.table_reading", description=__doc__
    )
    parser.add_argument("--rows", type=int, default=100_000, help="number of rows")
    parser.add_argument("--columns", type=int, default=80, help="numeric columns")
    parser.add_argument("--gaps", type=float, default=0, help="share of empty cells")
    parser.add_argument("--turns", type=int, default=3, help="number of repetitions")
    options = parser.parse_args(arguments)
    with (
        tempfile.TemporaryDirectory() as folder,
        multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool,
    ):
        path = Path(folder, "table.csv")
        pool.apply(write_table, (path, options.rows, options.columns, options.gaps))
        print(f"{options.rows:,} rows, {path.stat().st_size / 1e6:,.0f} MB")
        times = []
        for name, read in ("pandas.read_csv", pd.read_csv), ("--dataset", load_dataset):
            turns = [pool.apply(measure, (read, path)) for _ in range(options.turns)]
            seconds, peak = min(turns)
            print(f"{name}: {seconds:.2f} s of CPU time, {peak / 1e6:,.0f} MB of RAM")
            times.append(seconds)
    print(f"--dataset takes {times[1] / times[0]:.1f} times as long")


if __name__ == "__main__":
    main()
