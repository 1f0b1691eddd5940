"""Runs an app in a prepared process, and records what the run leaves behind."""

import gc
import logging
import os
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import torch

from tests.generated.app import App
from tests.generated.front_ends import run_app
from tests.generated.record import Record

_IS_DEPLOYED = "fl_lowrank.strategies.messaging.late_clients.is_deployed"


def observe_app(app: App, *, compresses: bool = True) -> Record:
    """Run an app with its shard size and threads, and its own temporary folder."""
    with tempfile.TemporaryDirectory() as name:
        temporary = Path(name, "temporary")
        temporary.mkdir()
        with _prepare_process(app, temporary) as warnings:
            before = _list_resources(temporary), _read_torch_settings()
            record = run_app(app, Path(name), compresses=compresses)
            record.warnings = warnings
            if _list_resources(temporary) - before[0]:
                gc.collect()  # the wrapper and its strategy refer to each other
            record.leftovers = sorted(_list_resources(temporary) - before[0])
            after = _read_torch_settings()
            record.leftovers += [key for key in after if after[key] != before[1][key]]
    return record


@contextmanager
def _prepare_process(app: App, temporary: Path) -> Iterator[list[str]]:
    """Yield the list of the library's warnings. No line is printed."""
    warnings, logger = [], logging.getLogger("flwr")

    def collect(line: logging.LogRecord) -> bool:
        if line.levelno >= logging.WARNING and line.getMessage().startswith("Compress"):
            warnings.append(line.getMessage())
        return False

    variables = {
        "FL_LOWRANK_SHARD_BYTES": str(app.shard_bytes or ""),
        **dict.fromkeys(("TMPDIR", "TEMP"), str(temporary)),
    }
    with ExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, variables))
        stack.enter_context(mock.patch.object(tempfile, "tempdir", str(temporary)))
        # The rest of a deployment would hide the records that the properties read.
        if app.is_deployed:
            stack.enter_context(mock.patch(_IS_DEPLOYED, return_value=True))
        stack.callback(torch.set_num_threads, torch.get_num_threads())
        torch.set_num_threads(app.num_threads)
        stack.callback(logger.removeFilter, collect)
        logger.addFilter(collect)
        yield warnings


def _list_resources(temporary: Path) -> set[str]:
    threads = {f"thread {thread.name}" for thread in threading.enumerate()}
    paths = {f"temporary file {path.name}" for path in temporary.rglob("*")}
    process = psutil.Process()
    # Only the number of descriptors covers files without a name.
    count = process.num_fds() if psutil.POSIX else len(process.open_files())
    return threads | paths | {f"open file {number + 1}" for number in range(count)}


def _read_torch_settings() -> dict[str, Any]:
    return {
        "number of threads": torch.get_num_threads(),
        "default dtype": torch.get_default_dtype(),
        "default device": torch.get_default_device(),
        "gradient mode": torch.is_grad_enabled(),
        "inference mode": torch.is_inference_mode_enabled(),
        "autocast": torch.is_autocast_enabled("cpu"),
        "deterministic algorithms": torch.are_deterministic_algorithms_enabled(),
        "precision of products": torch.get_float32_matmul_precision(),
        "random state": torch.get_rng_state().numpy().tobytes(),
    }
