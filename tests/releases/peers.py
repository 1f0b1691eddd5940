"""Run servers and clients with the code of an earlier release.

A release runs in one subprocess for all runs of a test, since imports take seconds.
"""

import gc
import io
import logging
import os
import pickle
import subprocess
import sys
import tarfile
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import IO, Any

import pytest

from tests.releases.app import Deliver

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("clients", "fl_lowrank", "simulations", "strategies")


class _Pipe:
    """Calls between two processes. While waiting for a result, either end serves."""

    def __init__(self, reader: IO[bytes], writer: IO[bytes]) -> None:
        self._reader, self._writer = reader, writer

    def call(self, name: str, *arguments: object, target: object = None) -> Any:
        self._send(name, arguments)
        return self.serve(target)

    def serve(self, target: object) -> Any:
        """Call methods of `target` for the other end, until a result arrives."""
        while True:
            name, value = pickle.load(self._reader)
            if name == "return":
                return value
            if name == "raise":
                raise RuntimeError(f"in the other process:\n{value}")
            try:
                self._send("return", getattr(target, name)(*value))
            except Exception:
                self._send("raise", traceback.format_exc())

    def _send(self, name: str, value: object) -> None:
        self._writer.write(pickle.dumps((name, value)))
        self._writer.flush()


class _Release(logging.Handler):
    """The subprocess's end. It collects the warnings of Flower's log."""

    def __init__(self, pipe: _Pipe) -> None:
        super().__init__(logging.WARNING)
        self._pipe = pipe
        self._warnings: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self._warnings.append(record.getMessage())

    def take_warnings(self) -> list[str]:
        warnings, self._warnings = self._warnings, []
        return warnings

    def locate_packages(self) -> set[Path]:
        return {Path(import_module(name).__file__).parents[1] for name in PACKAGES}

    def call(self, function: Callable[..., Any], *arguments: object) -> Any:
        return function(*arguments)

    def run_server(self, function: Callable[..., Any], *arguments: object) -> Any:
        lock = threading.Lock()

        def deliver(*request: object) -> bytes:
            with lock:  # the pipe carries one call at a time
                return self._pipe.call("deliver", *request, target=self)

        return function(deliver, *arguments)


class OldPeer:
    """Calls functions of the tests in the subprocess of an earlier release."""

    def __init__(self, pipe: _Pipe) -> None:
        self._pipe = pipe

    def call(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Return the result of a module's function."""
        return self._pipe.call("call", function, *arguments)

    def run_server(
        self, function: Callable[..., Any], deliver: Deliver, *arguments: object
    ) -> Any:
        """Call a server's function there, with clients that run in this process."""
        clients = SimpleNamespace(deliver=deliver)
        return self._pipe.call("run_server", function, *arguments, target=clients)

    def take_warnings(self) -> list[str]:
        """Return the warnings that the release has logged since the last call."""
        return self._pipe.call("take_warnings")


@contextmanager
def start_release(commit: str, folder: Path) -> Iterator[OldPeer]:
    """Unpack a commit into `folder` and start it; skip the test if git lacks it."""
    unpack_commit(commit, folder)
    with subprocess.Popen(
        [sys.executable, "-m", __name__],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        try:
            pipe = _Pipe(process.stdout, process.stdin)
            assert pipe.call("locate_packages") == {folder.resolve()}
            yield OldPeer(pipe)
        finally:
            process.kill()


def unpack_commit(commit: str, folder: Path) -> None:
    """Write a commit's packages to `folder`; skip the test if git lacks the commit."""
    git = ["git", "-C", str(ROOT)]
    try:
        subprocess.run(
            [*git, "cat-file", "-e", commit], check=True, capture_output=True
        )
    except OSError, subprocess.CalledProcessError:
        pytest.skip(
            f"needs git and the commit {commit}; use a clone with the whole history "
            "(git fetch --unshallow)"
        )
    paths = *PACKAGES, "pyproject.toml"  # from which a release reads its version
    archive = subprocess.check_output([*git, "archive", commit, *paths])
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(folder)


def main() -> None:
    """Serve the test process over standard input and output."""
    pipe = _Pipe(sys.stdin.buffer, os.fdopen(os.dup(1), "wb"))
    os.dup2(2, 1)  # printed text must not reach the pipe
    os.fsync = lambda fd: None
    gc.freeze()  # Flower collects garbage with every message
    release = _Release(pipe)
    logging.getLogger("flwr").addHandler(release)
    pipe.serve(release)


if __name__ == "__main__":
    main()
