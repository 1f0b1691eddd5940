"""Measures the runs that the results lack, in parallel processes."""

import multiprocessing
import os
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed

import torch

from fl_lowrank.errors import quiet

from .catalog import BENCHMARKS, load_results
from .results import Figures, Settings


def _prepare_worker() -> None:
    """Use one thread, and keep an optimizer's imports out of the first run's time."""
    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1)]).step()


def _measure_run(name: str, settings: Settings) -> tuple[Figures, float]:
    begin = time.monotonic()
    with quiet():
        figures = BENCHMARKS[name].measure(**settings)
    return figures, (time.monotonic() - begin) / 60.0


def measure_missing(names: Sequence[str], num_jobs: int, *, only_default: bool) -> None:
    """Measure the missing runs of some benchmarks, and store each when it ends."""
    results = {name: load_results(name) for name in names}
    runs = [
        (name, run)
        for name in names
        for run in results[name].list_missing()
        if not only_default or BENCHMARKS[name].is_default(run)
    ]
    os.environ["OMP_NUM_THREADS"] = "1"
    context = multiprocessing.get_context("spawn")
    pool = ProcessPoolExecutor(num_jobs, context, _prepare_worker)
    try:
        futures = {pool.submit(_measure_run, *run): run for run in runs}
        for number, future in enumerate(as_completed(futures), 1):
            name, settings = futures[future]
            results[name].add(settings, *future.result())
            print(f"{number} of {len(runs)}: {name} {settings}", flush=True)
    finally:
        pool.shutdown(cancel_futures=True)
