"""Run ``python -m simulations`` in a subprocess, and find its leftover processes."""

import contextlib
import os
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import psutil

from simulations.decentralised.arguments import parse_run_arguments
from simulations.decentralised.driver import LocalTraining
from simulations.runner.flower import to_toml
from simulations.runner.superlink import CONNECTION, LocalSuperLink
from simulations.storage.results import Round, RunFolder
from tests.support.app_copy import copy_app

REPOSITORY = Path(__file__).resolve().parents[2]
#: Ray starts one worker instead of one per core; each spends seconds on imports.
ONE_WORKER = {"RAY_OVERRIDE_RESOURCES": '{"CPU": 1}'}
_MARK = "FL_LOWRANK_TEST_MARK"
#: Metrics of a decentralised run that depend on the order of sums, and so on threads.
ROUNDED = {"loss", "consensus_distance"}


@dataclass(frozen=True)
class Ended:
    """The outcome of a run, whose processes have ``mark`` in their environment."""

    exit_code: int
    stdout: str
    stderr: str
    mark: str

    def processes_left(self) -> list[str]:
        """Return the command lines of the processes that remain after a short wait."""
        for _ in range(20):
            left = [" ".join(p.cmdline()) for p in marked(self.mark)]
            if not left:
                break
            time.sleep(0.1)
        return left


class Started:
    """A run in progress."""

    def __init__(
        self, folder: Path, *arguments: str, environment: Mapping[str, str] | None
    ) -> None:
        self.mark = uuid.uuid4().hex
        self.process = subprocess.Popen(
            [sys.executable, "-m", "simulations", *arguments],
            cwd=folder,
            env=os.environ
            | {_MARK: self.mark, "PYTHONPATH": str(REPOSITORY), "COLUMNS": "100"}
            | dict(environment or {}),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            # A background shell ignores SIGINT, and so would its children.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )

    def wait(self, timeout_seconds: float = 800) -> Ended:
        """Wait for the run to finish."""
        try:
            stdout, stderr = self.process.communicate(timeout=timeout_seconds)
        except BaseException:
            for process in marked(self.mark):
                process.kill()
            raise
        return Ended(self.process.returncode, stdout, stderr, self.mark)

    def wait_for(self, path: Path, timeout_seconds: float = 800) -> None:
        """Wait until a file has content."""
        deadline = time.monotonic() + timeout_seconds
        while not (path.exists() and path.stat().st_size):
            if self.process.poll() is not None or time.monotonic() > deadline:
                ended = self.wait(30)
                raise AssertionError(f"no {path}: {ended}")
            time.sleep(0.2)

    def find(self, word: str) -> psutil.Process:
        """Find the one process with a word in its command line."""
        (found,) = [p for p in marked(self.mark) if word in " ".join(p.cmdline())]
        return found

    def training(self) -> psutil.Process:
        """Return the training process, which is the child of the fork server."""
        found = [p for p in marked(self.mark) if "forkserver" in " ".join(p.cmdline())]
        (child,) = [p for p in found if p.parent() in found]
        return child


def run(
    folder: Path, *arguments: str, environment: Mapping[str, str] | None = None
) -> Ended:
    """Run the command to completion, with ``folder`` as its working directory."""
    return Started(folder, *arguments, environment=environment).wait()


def marked(mark: str) -> list[psutil.Process]:
    """Return the live processes that have ``mark`` in their environment."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if (
                process.environ().get(_MARK) == mark
                and process.status() != psutil.STATUS_ZOMBIE
            ):
                found.append(process)
    return found


def decentralised_in_process(text: str) -> LocalTraining:
    """Execute all steps of a decentralized run in this process."""
    training = LocalTraining(parse_run_arguments(text, ""))
    for _ in range(training.total_steps):
        training.step()
    return training


def decentralised_on_ray(
    link: LocalSuperLink, text: str, num_agents: int, folder: Path
) -> list[Round]:
    """Execute a decentralized run on Ray, through ``flwr run``."""
    process = link.start_flwr(
        *(
            "run",
            str(copy_app(folder / "app")),
            CONNECTION,
            "--stream",
            "--federation-config",
        ),
        f"num-supernodes={num_agents} client-resources-num-cpus=1",
        "--run-config",
        to_toml({"decentralised": text, "out": str(folder / "out")}),
        log_path=folder / "log.txt",
    )
    assert process.wait() == 0
    log = (folder / "log.txt").read_text()
    assert link.last_run()["status"] == "finished:completed", log
    return RunFolder(folder / "out").read_rounds()
