"""The peak RAM of a benchmark's process."""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor

from benchmarks.tools.peak_memory import measure_peak_bytes


def test_a_new_process_does_not_inherit_the_peak() -> None:
    block = b"x" * 200_000_000
    assert measure_peak_bytes() > len(block)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        found = pool.submit(measure_peak_bytes).result()
    assert 0 < found < measure_peak_bytes() - len(block) / 2
