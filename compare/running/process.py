"""Starts, watches and ends the processes of one run, which report by files."""

import os
import pickle
import shutil
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil

from fl_lowrank.clients.storage.base import VARIABLE
from fl_lowrank.compressors import plugins
from fl_lowrank.runtime.system import kill_process_group

from ..record import RunRecord
from . import guard
from .connection import WAITING
from .job import Job
from .progress import Progress
from .scripts import Scripts
from .server_process import AFTER_LAST_ROUND
from .workspace import Relocation, Workspace

_CHILD = "from fl_lowrank.compare.running.child import serve_job; serve_job()"
#: By default, idle threads of PyTorch and NumPy spin. On busy cores they displace the
#: threads that they wait for, which multiplies the duration and the CPU time.
_SLEEPING_THREADS = {
    "OMP_WAIT_POLICY": "PASSIVE",
    "KMP_BLOCKTIME": "0",
    "OPENBLAS_THREAD_TIMEOUT": "4",
}
_POLL_SECONDS = 0.2
#: How long the threads and exit handlers of a finished app may take.
_EXIT_SECONDS = 10.0
_STACK_SECONDS = 2.0
#: After this time without progress, the command says that the app is still running.
_STALL_SECONDS = 60.0
_NUM_LOG_LINES = 15


class _Process:
    """A process of a run, with the processes that it starts."""

    def __init__(
        self, name: str, directory: Path, environment: Mapping[str, str], log: Path
    ) -> None:
        self.name = name
        self._log = log
        with log.open("wb") as output:
            self._popen = subprocess.Popen(
                [sys.executable, "-u", "-P", "-c", _CHILD, name],
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._descendants: set[psutil.Process] = set()

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""
        return self._popen.poll()

    def note_descendants(self) -> None:
        """Remember the descendants, since some leave the process group."""
        if self.poll() is None:
            with suppress(psutil.Error):
                found = psutil.Process(self._popen.pid).children(recursive=True)
                self._descendants.update(found)

    def kill(self) -> None:
        """End the process and its descendants."""
        self.note_descendants()
        kill_process_group(self._popen.pid)
        self._popen.kill()
        for descendant in self._descendants:
            with suppress(psutil.Error):
                descendant.kill()
        self._popen.wait()

    def read_output(self) -> str:
        """Return the last lines of the log under a heading, if there are any."""
        with self._log.open(encoding="utf-8", errors="replace") as file:
            lines = "".join(f"  {line}" for line in deque(file, _NUM_LOG_LINES))
        heading = f"Last output ({self.name}; --out keeps the full log):"
        return f"{heading}\n{lines.rstrip()}\n" if lines else ""


def run_job(
    job: Job, workspace: Workspace, progress: Progress, log: Path | None
) -> RunRecord:
    """Run a job in new processes. The clients' logs are written next to ``log``."""
    scratch = tempfile.TemporaryDirectory("", "fl-lowrank-", ignore_cleanup_errors=True)
    with scratch, ExitStack() as stack:
        folder = Path(scratch.name).resolve()
        root = folder / "app"
        copy = workspace.copy_to(root)
        stack.callback(workspace.check_neighbors, folder)
        stack.callback(lambda: workspace.inspect_copy(root, _read_imports(folder)))
        relocation = Relocation(workspace.folder, copy, frozenset(workspace.skipped))
        directory = workspace.locate_start(copy)
        environment = _prepare_folder(folder, job, relocation) | {"PWD": str(directory)}
        log = log or folder / "run.log"
        processes = []
        for name in ("server", *job.name_client_processes()):
            stem = log.stem if name == "server" else f"{log.stem}-{name}"
            process = _Process(
                name, directory, environment, log.with_stem(stem.replace(" ", "-"))
            )
            stack.callback(process.kill)
            processes.append(process)
        record = _Watcher(folder, processes, relocation, progress).wait(job)
    if record.error:
        with suppress(FileNotFoundError), log.open("a", encoding="utf-8") as file:
            print(record.error, file=file)
    return record


def _read_imports(folder: Path) -> list[Path]:
    """Return the modules that the processes of a run have listed when they ended."""
    lists = (pickle.loads(path.read_bytes()) for path in folder.glob("*.imports"))
    return [path for paths in lists for path in paths]


def _prepare_folder(folder: Path, job: Job, relocation: Relocation) -> dict[str, str]:
    """Write the files that the processes read, and return their environment."""
    startup = folder / "startup"
    startup.mkdir()
    if isinstance(job.app, Scripts):
        shutil.copy(guard.__file__, startup / "sitecustomize.py")
    paths = [os.path.abspath(entry) for entry in sys.path]
    moved = [str(startup), str(relocation.copy), *map(relocation.move, paths)]
    (folder / "job").write_bytes(pickle.dumps((job, relocation, moved, os.getpid())))
    (folder / "status").write_text("starting")
    modules = (
        relocation.move(module).replace(",", "%2C")
        for module in plugins.list_shared_modules()
        if module not in job.omitted_imports
    )
    return {
        **_SLEEPING_THREADS,
        **os.environ,
        # The app may import the same files from its copy.
        plugins.MODULES: ",".join(modules),
        guard.RUN_VARIABLE: str(folder),
        VARIABLE: str(folder / "clients"),
        "FLWR_TELEMETRY_ENABLED": "0",
        "HYDRA_FULL_ERROR": "1",
        "MPLBACKEND": "agg",  # a window would block the run
        "PYTHONHASHSEED": "0",
        "PYTHONIOENCODING": "utf-8",
        "PYTHONPATH": os.pathsep.join([str(startup), *paths]),
    }


class _Watcher:
    """Waits for the record of a run, or for the first process that fails."""

    def __init__(
        self,
        folder: Path,
        processes: list[_Process],
        relocation: Relocation,
        progress: Progress,
    ) -> None:
        self._folder = folder
        self._processes = processes
        self._server, *self._clients = processes
        self._relocation = relocation
        self._progress = progress
        self._status = "starting"

    def wait(self, job: Job) -> RunRecord:
        """Return the record. If the command is interrupted, show where the app was."""
        try:
            record = self._wait_for_record()
        except KeyboardInterrupt:
            self._progress.show_notice(f"Stopped at: {self._describe_position()}")
            raise
        if not record.error:
            self._wait_until(self._have_ended, _EXIT_SECONDS)
            if failure := self._find_failure():
                last_line = failure.rstrip().rpartition("\n")[2]
                if job.num_client_scripts and job.excuses(last_line):
                    record.late_error = last_line
                else:
                    record.error = failure
        record.late_error = self._restore_paths(record.late_error)
        record.error = self._restore_paths(record.error)
        record.client_errors = list(map(self._restore_paths, record.client_errors))
        return record

    def _wait_for_record(self) -> RunRecord:
        path = self._folder / "record"
        patience = _STALL_SECONDS
        since = time.monotonic()
        while not path.exists():
            time.sleep(_POLL_SECONDS)
            status = (self._folder / "status").read_text()
            if status and status != self._status:  # it is empty while it is written
                self._status = status
                since = time.monotonic()
            elif time.monotonic() - since > patience:
                self._progress.show_notice(self._describe_wait(patience))
                patience *= 4  # the app may just be slow
            self._progress.show_status(self._status)
            self._find_active_process().note_descendants()
            # A client that fails after the last round must not end the server.
            is_finishing = (
                self._status == AFTER_LAST_ROUND and self._server.poll() is None
            )
            if not is_finishing and (failure := self._find_failure()):
                return RunRecord(error=failure)
        for process in self._processes:
            process.note_descendants()
        record: RunRecord = pickle.loads(path.read_bytes())
        if record.error and not record.client_errors:
            record.error = self._server.read_output() + record.error
        return record

    def _have_ended(self) -> bool:
        return all(process.poll() is not None for process in self._processes)

    def _find_failure(self) -> str:
        """Describe the process that has failed or ended too early, if any has."""
        if (self._folder / "error").exists():
            return (self._folder / "error").read_text("utf-8")
        for process in self._processes:
            if (code := process.poll()) is None:
                continue
            ending = f"{process.name}: the process ended with code {code}"
            if process is self._server:
                if not (self._folder / "record").exists():
                    return process.read_output() + ending
            elif code:
                path = self._folder / f"{process.name}.traceback"
                cause = f"\n{path.read_text('utf-8')}" if path.exists() else ""
                return process.read_output() + ending + cause
            elif (self._folder / "status").read_text() == WAITING.format(process.name):
                return f"{process.read_output()}{ending} before it called start_client"
        return ""

    def _find_active_process(self) -> _Process:
        if "client" not in self._status:
            return self._server
        named = (x for x in self._clients if self._status.endswith(x.name))
        return next(named, self._clients[0])

    def _describe_wait(self, seconds: float) -> str:
        """Say that the app still works. A stack would look like a crash."""
        output = self._restore_paths(self._find_active_process().read_output())
        return (
            f"Still running ({self._status}, for {seconds:.0f} s). Loading and "
            "training can take long.\n"
            f"Ctrl-C ends the app and shows where it was.\n{output}"
        )

    def _describe_position(self) -> str:
        """Return the status, and the stack and output of the process that works."""
        process = self._find_active_process()
        path = self._folder / f"{process.name}.stack"
        path.unlink(missing_ok=True)
        path.with_suffix(".question").touch()
        self._wait_until(path.exists, _STACK_SECONDS)
        stack = path.read_text("utf-8") if path.exists() else ""
        return self._restore_paths(f"{self._status}\n{stack}{process.read_output()}")

    def _restore_paths(self, text: str) -> str:
        return text.replace(str(self._relocation.copy), str(self._relocation.folder))

    @staticmethod
    def _wait_until(condition: Callable[[], bool], seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while not condition() and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
