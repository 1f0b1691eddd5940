"""Start and stop an isolated local SuperLink, with its own Flower home and port.

By default the SuperLink runs simulations; with other options it serves SuperNodes.

The managed SuperLink that ``flwr run`` starts is unsuitable: it has a fixed port,
outlives the run, is reused by other checkouts with its old environment, and installs
the newest dependencies for each run. The working directory is an empty folder, because
Ray workers import modules from there in preference to the app's own code.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ..errors import SimulationError, strip_colours
from .cluster import cluster_environment
from .local import answers, command, free_port, make_socket_folder
from .local_ray import NO_REPORTS, local_environment, make_home
from .processes import MARK, stop_marked_processes

CONNECTION = "fl-lowrank-local"
SIMULATION = ("--insecure", "--simulation")
NO_TELEMETRY = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}
_START_SECONDS = 600.0  # a crashed SuperLink is detected immediately
_POLL_SECONDS = 0.1


class LocalSuperLink:
    """Context manager that runs a SuperLink, and stops all its processes on exit.

    `options` are passed to ``flower-superlink``; the default selects Flower's
    simulation runtime. `trust` is the line of Flower's config.toml that tells ``flwr``
    how to verify the connection. With `ray_address`, simulations run on that cluster.
    All processes look for modules in `import_folder` first.
    """

    def __init__(
        self,
        log_path: Path,
        *,
        options: Sequence[str] = SIMULATION,
        trust: str = "insecure = true",
        ray_address: str = "",
        import_folder: Path | None = None,
    ) -> None:
        self.log_path = log_path
        self.mark = uuid.uuid4().hex
        self.port = 0
        self._options = options
        self._trust = trust
        self.ray_address = ray_address
        self._import_folder = import_folder
        self._home = Path(tempfile.mkdtemp(prefix="flr-"))
        self._ray_folder = make_socket_folder()
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> LocalSuperLink:
        try:
            self._start()
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        self._stop()

    def start_flwr(self, *arguments: str, log_path: Path) -> subprocess.Popen[bytes]:
        """Start ``flwr`` for this SuperLink, and append its output to a log."""
        with log_path.open("ab") as log:
            return subprocess.Popen(
                [command("flwr"), *arguments],
                cwd=self.neutral_folder,
                env=self.environment(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def last_run(self) -> dict[str, Any]:
        """Return the latest run as ``flwr list`` describes it; empty if there is none.

        The exit code of ``flwr run`` does not tell whether the run succeeded.
        """
        answer = subprocess.run(
            [command("flwr"), "list", CONNECTION, "--limit", "1", "--format", "json"],
            cwd=self.neutral_folder,
            env=self.environment(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            start_new_session=True,
            check=False,
        )
        try:  # in a notebook, FORCE_COLOR makes flwr colour even its JSON
            runs = json.loads(strip_colours(answer.stdout)).get("runs") or [{}]
        except ValueError:
            runs = [{}]
        latest: dict[str, Any] = runs[0]
        return latest

    def is_alive(self) -> bool:
        """Return whether the SuperLink process is still running."""
        return self._process is not None and self._process.poll() is None

    @property
    def neutral_folder(self) -> Path:
        """An empty working directory, which cannot shadow any module."""
        return self._home / "empty"

    def environment(self) -> dict[str, str]:
        """Return the environment for the processes that belong to this SuperLink.

        It extends the caller's environment with a separate Flower home, and with the
        mark that identifies these processes. Ray contacts no other host than the
        cluster at `ray_address`.
        """
        environment = dict(os.environ)
        # The SuperLink starts its helpers by name, even outside an active environment.
        path = [str(Path(sys.executable).parent), environment.get("PATH", os.defpath)]
        environment |= {
            "PATH": os.pathsep.join(path),
            MARK: self.mark,
            "PYTHONIOENCODING": "utf-8",
            "FLWR_HOME": str(self._home),
            **NO_TELEMETRY,
            **NO_REPORTS,
        }
        if self._import_folder is not None:
            folders = str(self._import_folder), environment.get("PYTHONPATH")
            environment["PYTHONPATH"] = os.pathsep.join(filter(None, folders))
        if self.ray_address:
            return environment | cluster_environment(self.ray_address)
        environment["RAY_TMPDIR"] = str(self._ray_folder)
        return local_environment(environment, self._home / "home")

    def _start(self) -> None:
        self.neutral_folder.mkdir()
        make_home(self._home / "home")
        self.port = free_port()
        (self._home / "config.toml").write_text(
            f'[superlink.{CONNECTION}]\naddress = "127.0.0.1:{self.port}"\n'
            f"{self._trust}\n",
            encoding="utf-8",
        )
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                [
                    command("flower-superlink"),
                    *self._options,
                    "--disable-runtime-dependency-installation",
                    *("--host", "127.0.0.1", "--port", str(self.port)),
                ],
                cwd=self.neutral_folder,
                env=self.environment(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        deadline = time.monotonic() + _START_SECONDS
        while not answers(self.port):
            if not self.is_alive() or time.monotonic() > deadline:
                raise SimulationError(
                    f"Flower's SuperLink did not start; its output is in "
                    f"{self.log_path}."
                )
            time.sleep(_POLL_SECONDS)

    def _stop(self) -> None:
        stop_marked_processes(self.mark)
        if self._process is not None:
            self._process.wait()
        for folder in (self._home, self._ray_folder):
            shutil.rmtree(folder, ignore_errors=True)
