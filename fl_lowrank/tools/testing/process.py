"""Runs a call in a new process, as a SuperNode does for each message."""

import pickle
import random
import traceback
import warnings
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from multiprocessing import get_context
from typing import Any

import numpy as np
import torch

#: The function that the forked process calls; a global, so that it is not pickled.
_call: Callable[[], Any]


def seed_all(seed: int) -> None:
    """Seed the global random generators of Python, NumPy and PyTorch."""
    random.seed(seed)
    np.random.seed(seed)  # noqa: NPY002 - apps may use the legacy generator
    torch.manual_seed(seed)


def in_new_process[ResultT](call: Callable[[], ResultT], seed: int) -> ResultT | None:
    """Call a function in a forked process with its own seed, and return the result.

    Changes to global variables are lost. Returns None if the process dies.
    """
    copies = get_context("fork")
    with warnings.catch_warnings():
        # Python 3.12 warns about forking with threads; see `_initialize_child`.
        warnings.simplefilter("ignore", DeprecationWarning)
        with ProcessPoolExecutor(1, copies, _initialize_child, (call, seed)) as pool:
            try:
                found: ResultT = pool.submit(_run_call).result()
                return found
            except BrokenProcessPool:
                return None


def make_picklable(error: Exception) -> Exception:
    """Return a picklable form of an exception, with its traceback as a note.

    An exception that does not survive pickling is replaced by a `RuntimeError`.
    """
    error.add_note("".join(traceback.format_exception(error)))
    try:
        pickle.loads(pickle.dumps(error))
    except Exception:
        return RuntimeError(f"{type(error).__name__}: {error}")
    return error


def _initialize_child(call: Callable[[], Any], seed: int) -> None:
    global _call
    _call = call
    torch.set_num_threads(1)  # the parent's threads do not exist after a fork
    seed_all(seed)


def _run_call() -> Any:
    return _call()
