"""One run of an app in a process of its own, which talks to its parent by files."""

from __future__ import annotations

import gc
import logging
import os
import pickle
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fl_lowrank.clients.storage.base import VARIABLE
from fl_lowrank.errors import CompressionError
from fl_lowrank.tools.testing.node import logger as node_logger

from .app import App
from .grid import seed_temporarily
from .pairing import Pairing
from .record import Call, RunRecord
from .workspace import Workspace

#: The environment variable with the temporary folder of a run.
RUN_VARIABLE = "FL_LOWRANK_COMPARE_RUN"
_CHILD = "from fl_lowrank.compare.process import serve_job; serve_job()"
_POLL_SECONDS = 0.2
#: How long the threads and exit handlers of a finished app may take.
_EXIT_SECONDS = 10.0
_NUM_LOG_LINES = 15


@dataclass(frozen=True)
class Job:
    """One run: the arguments of its `Pairing`, and what the app lacks to compress."""

    app: App
    settings: Mapping[str, Any] | None
    seed: int
    adds_mod: bool = False
    wraps_loop: bool = False


def run_job(
    job: Job, workspace: Workspace, show: Callable[[str], None], log: Path | None
) -> RunRecord:
    """Run a job in a new process; pass its status to ``show`` now and then."""
    scratch = tempfile.TemporaryDirectory("", "fl-lowrank-", ignore_cleanup_errors=True)
    with scratch:
        folder = Path(scratch.name).resolve()
        log = log or folder / "log"
        copy = workspace.copy_to(folder / "app")
        paths = [str(copy), *(_move_path(p, job.app.folder, copy) for p in sys.path)]
        (folder / "job").write_bytes(pickle.dumps((job, paths)))
        (folder / "status").write_text("starting")
        environment = os.environ | {
            RUN_VARIABLE: str(folder),
            VARIABLE: str(folder / "clients"),
            "FLWR_TELEMETRY_ENABLED": "0",
            "MPLBACKEND": "agg",  # a window would block the run
            "PWD": str(copy),
            "PYTHONHASHSEED": "0",
            "PYTHONIOENCODING": "utf-8",
            "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path)),
        }
        with log.open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, "-u", "-P", "-c", _CHILD],
                cwd=copy,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        try:
            while not (
                _has_ended(process, _POLL_SECONDS) or (folder / "done").exists()
            ):
                show((folder / "status").read_text())
            _has_ended(process, _EXIT_SECONDS)
        finally:
            process.kill()
            process.wait()
        if (folder / "done").exists():
            record: RunRecord = pickle.loads((folder / "record").read_bytes())
        else:
            lines = log.read_text("utf-8", "replace").splitlines()[-_NUM_LOG_LINES:]
            ending = f"the process ended with code {process.returncode}"
            record = RunRecord(error="\n".join([*lines, ending]))
        record.error = record.error.replace(str(copy), str(job.app.folder))
        return record


def _move_path(entry: str, folder: Path, copy: Path) -> str:
    """Let an import path inside the app's folder refer to the copy."""
    path = Path(entry).resolve()
    if path.is_relative_to(folder) and (copy / path.relative_to(folder)).exists():
        path = copy / path.relative_to(folder)
    return str(path)


def _has_ended(process: subprocess.Popen[bytes], seconds: float) -> bool:
    with suppress(subprocess.TimeoutExpired):
        process.wait(seconds)
    return process.returncode is not None


def serve_job() -> None:
    """Run the job that the parent process has written."""
    folder = Path(os.environ[RUN_VARIABLE])
    job, sys.path[:] = pickle.loads((folder / "job").read_bytes())
    (folder / "record").write_bytes(pickle.dumps(run_here(job, folder)))
    (folder / "done").touch()


def run_here(job: Job, folder: Path) -> RunRecord:
    """Run a job in this process; an exception becomes the record's error."""
    app = job.app
    pairing = Pairing(job.settings, job.seed, folder)
    record = pairing.record
    client_errors: list[str] = []

    def write_status(call: Call) -> None:
        (folder / "status").write_text(f"round {call.round}, client {call.client}")

    def read_log(entry: logging.LogRecord) -> bool:
        if entry.name != "flwr" and entry.exc_info and entry.exc_info[1]:
            client_errors.append(_describe_error(entry.exc_info[1]))
        elif entry.levelno == logging.WARNING and "Compress" in entry.getMessage():
            record.warnings.append(entry.getMessage())
        return True

    pairing.recorder.on_call = write_status
    try:
        with pairing:
            for logger in (logging.getLogger("flwr"), node_logger):
                logger.addFilter(read_log)
                pairing.callback(logger.removeFilter, read_log)
            server, client = app.load()
            gc.freeze()  # collections over all modules would distort the CPU times
            grid = pairing.connect(
                client,
                app.num_clients,
                adds_mod=job.adds_mod,
                run_config=app.run_config,
            )
            grid.on_request = grid.on_reply = pairing.recorder.add_checksum
            with seed_temporarily(job.seed, "server"):  # also what the app has imported
                grid.run_app(pairing.wrap_loop(server) if job.wraps_loop else server)
    except (Exception, SystemExit) as error:
        if not (isinstance(error, SystemExit) and not error.code):
            traceback.print_exc()
            record.error = _describe_error(error)
    # Flower's strategies carry on even if no client ever succeeds.
    calls = [c for c in record.calls if c.kind.startswith("train")] or record.calls
    if calls and all(call.failure for call in calls):
        reason = client_errors[0] if client_errors else calls[0].failure
        record.error = f"every client failed:\n{reason}"
    elif record.error and client_errors:
        record.error += f"\nBefore that, a client failed:\n{client_errors[-1]}"
    elif not (calls or record.error):
        record.error = "expected the server to send messages to its clients, found none"
    return record


def _describe_error(error: BaseException) -> str:
    """Return the app's part of a traceback, and a remedy if one is known."""
    if isinstance(error, CompressionError):
        return str(error)
    frames = traceback.extract_tb(error.__traceback__)
    own = [frame for frame in frames if Path(frame.filename).is_relative_to(Path.cwd())]
    lines = traceback.format_list((own or frames)[-3:])
    lines += traceback.format_exception_only(error)
    if isinstance(error, ImportError) and (error.name or "").split(".")[0] == "flwr":
        lines.append('Flower has moved this name; see "Moved imports" in the manual.')
    elif isinstance(error, ModuleNotFoundError):
        lines.append(
            "Install the app's dependencies next to fl-lowrank, for example with "
            f"`{sys.executable} -m pip install -e .` in the app's folder."
        )
    return "".join(lines).rstrip()
