"""Compare with a commit the CPU time that imports add to a default training message.

Run ``python -m tests.releases.import_time COMMIT``. Each measurement is a fork of a
process that has imported PyTorch and Flower, but not fl-lowrank, so it needs POSIX.
"""

import argparse
import gc
import importlib
import multiprocessing
import runpy
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

ROOT = Path(__file__).resolve().parents[2]
NUM_PAIRS = 11


def call_in_fork(function, *arguments):
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply(function, arguments)


def prepare(commit, folder):
    """Unpack the commit, and return a message of round 2 with its Context."""
    from flwr.serverapp.strategy import FedAvg

    from fl_lowrank.strategies import Compressed
    from tests.releases.peers import unpack_commit
    from tests.support.imported_modules import record_last_round

    unpack_commit(commit, folder)
    return record_last_round(Compressed(FedAvg(fraction_evaluate=0.0), seed=0))[0]


def measure_imports(root, call):
    """Answer a message; return the seconds spent on imports, and our modules' count."""
    load, seconds = importlib._bootstrap._find_and_load, 0.0

    def load_and_time(*arguments):
        nonlocal seconds
        start = time.process_time() - seconds  # nested imports then count once
        try:
            return load(*arguments)
        finally:
            seconds = time.process_time() - start

    gc.collect()
    sys.dont_write_bytecode = False
    sys.path.insert(0, str(root))
    importlib._bootstrap._find_and_load = load_and_time
    from fl_lowrank.clients import CompressionMod

    client = runpy.run_path(str(ROOT / "tests" / "support" / "bare_client.py"))
    assert client["train"](call, CompressionMod()) == "fl-lowrank/1"
    assert Path(sys.modules["fl_lowrank"].__file__).is_relative_to(root)
    return seconds, sum(name.startswith("fl_lowrank") for name in sys.modules)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    commit = parser.parse_args().commit
    for name in "torch", "flwr.app", "flwr.clientapp":
        importlib.import_module(name)
    with tempfile.TemporaryDirectory() as folder:
        call = call_in_fork(prepare, commit, Path(folder))
        _, *pairs = (  # the first pair compiles the modules
            [call_in_fork(measure_imports, root, call) for root in (folder, ROOT)]
            for _ in range(NUM_PAIRS + 1)
        )
    for side, name in enumerate([commit, "working tree"]):
        seconds, counts = zip(*(pair[side] for pair in pairs), strict=True)
        print(f"{name}: {median(seconds):.2f} s, {counts[0]} modules")
    print(f"median ratio: {median(new[0] / old[0] for old, new in pairs):.0%}")


if __name__ == "__main__":
    main()
