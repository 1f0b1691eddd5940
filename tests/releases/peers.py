"""Run the server or the clients of ``app.py`` with the code of an earlier release.

A release runs in one subprocess for all runs of a test, since imports take seconds.
"""

from __future__ import annotations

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
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import pytest
from flwr.app import RecordDict

from tests.releases import changing_client
from tests.releases.app import APIS, Deliver, Model, Outcome

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("clients", "fl_lowrank", "simulations", "strategies")


class Peer:
    """Runs servers and clients with the code that this process has imported."""

    def start_clients(self, api: str, folder: Path) -> None:
        """Replace the clients with new ones, whose state is in `folder`."""
        self._deliver = APIS[api][0](folder)

    def deliver(self, index: int, method: str, data: bytes) -> bytes:
        """Return a client's reply to a request."""
        return self._deliver(index, method, data)

    def run_server(
        self, api: str, settings: Mapping[str, Any], num_rounds: int, deliver: Deliver
    ) -> Model:
        """Train with the clients behind `deliver`, and return the final model."""
        return APIS[api][1](deliver, settings, num_rounds)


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


class _Release(Peer, logging.Handler):
    """The subprocess's end. It collects the warnings of Flower's log."""

    def __init__(self, pipe: _Pipe) -> None:
        logging.Handler.__init__(self, logging.WARNING)
        self._pipe = pipe
        self._warnings: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self._warnings.append(record.getMessage())

    def take_warnings(self) -> list[str]:
        warnings, self._warnings = self._warnings, []
        return warnings

    def answer(self, *arguments: Any) -> tuple[bytes, Model | None]:
        return changing_client.answer(*arguments)

    def pickle_strategy(self, inner: object, settings: Mapping[str, Any]) -> bytes:
        """Pickle a wrapper whose uplink has been read from another one."""
        from fl_lowrank.strategies import Compressed

        uplink = Compressed(inner, preset="compact").uplink
        return pickle.dumps(Compressed(inner, uplink, **settings))

    def separate(self, content: RecordDict) -> RecordDict:
        from fl_lowrank.flower.coalescing import separate

        return separate(content)

    def set_variable(self, name: str, value: str) -> None:
        os.environ[name] = value

    def locate_packages(self) -> set[Path]:
        return {Path(sys.modules[name].__file__).parents[1] for name in PACKAGES}

    def run_relayed_server(self, *arguments: Any) -> Model:
        lock = threading.Lock()

        def relay(*request: object) -> bytes:
            with lock:  # the pipe carries one call at a time
                return self._pipe.call("relay", *request, target=self)

        return self.run_server(*arguments, relay)


class OldPeer(Peer):
    """Runs servers and clients in the subprocess of an earlier release."""

    def __init__(self, commit: str, pipe: _Pipe) -> None:
        self.commit = commit
        self._pipe = pipe

    def start_clients(self, api: str, folder: Path) -> None:
        self._pipe.call("start_clients", api, folder)

    def pickle_strategy(self, inner: object, **settings: Any) -> bytes:
        return self._pipe.call("pickle_strategy", inner, settings)

    def deliver(self, index: int, method: str, data: bytes) -> bytes:
        return self._pipe.call("deliver", index, method, data)

    def run_server(
        self, api: str, settings: Mapping[str, Any], num_rounds: int, deliver: Deliver
    ) -> Model:
        self.relay = deliver
        arguments = api, settings, num_rounds
        return self._pipe.call("run_relayed_server", *arguments, target=self)

    def answer(self, *arguments: Any) -> tuple[bytes, Model | None]:
        """Call `changing_client.answer` with the release's code."""
        return self._pipe.call("answer", *arguments)

    def separate(self, content: RecordDict) -> RecordDict:
        """Restore a coalesced message's records, as the release's two ends do."""
        return self._pipe.call("separate", content)

    def set_variable(self, name: str, value: str) -> None:
        """Set an environment variable in the release's process."""
        self._pipe.call("set_variable", name, value)

    def take_warnings(self) -> list[str]:
        """Return the warnings that the release has logged since the last call."""
        return self._pipe.call("take_warnings")


def train(
    server: Peer,
    clients: Peer,
    api: str,
    folder: Path,
    settings: Mapping[str, Any],
    num_rounds: int,
) -> Outcome:
    """Train with the server of one peer and the clients of another, or of the same."""
    sizes, lock = [], threading.Lock()

    def deliver(index: int, method: str, data: bytes) -> bytes:
        with lock:  # servers may call clients from several threads
            reply = clients.deliver(index, method, data)
        sizes.append((len(reply), len(data)))
        return reply

    clients.start_clients(api, folder)
    model = server.run_server(api, settings, num_rounds, deliver)
    return Outcome(model, *map(sum, zip(*sizes, strict=True)))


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
            yield OldPeer(commit, pipe)
        finally:
            process.kill()


def read_commit(commit: str, command: list[str], paths: Iterable[str]) -> bytes:
    """Return the output of a git command; skip the test if git lacks the commit."""
    git = ["git", "-C", str(ROOT)]
    try:
        subprocess.run(
            [*git, "cat-file", "-e", commit], check=True, capture_output=True
        )
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(
            f"needs git and the commit {commit}; use a clone with the whole history "
            "(git fetch --unshallow)"
        )
    return subprocess.check_output([*git, *command, commit, *paths])


def list_modules(commit: str) -> Iterator[str]:
    """Yield the modules of a commit, under their paths in a clone and in a wheel."""
    files = read_commit(
        commit, ["ls-tree", "-r", "--name-only"], [*PACKAGES, "compare"]
    )
    for file in files.decode().splitlines():
        if file.endswith(".py"):
            name = file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
            yield name
            if name.startswith(("clients", "compare", "strategies")):
                yield f"fl_lowrank.{name}"


def unpack_commit(commit: str, folder: Path) -> None:
    archive = read_commit(commit, ["archive"], PACKAGES)
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", None)  # from 3.11.4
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
