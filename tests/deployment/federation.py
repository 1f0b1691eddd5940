"""A federation of real processes on the loopback: one SuperLink, several SuperNodes."""

import os
import shutil
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Any

from simulations.runner.flower import to_toml
from simulations.runner.superlink import CONNECTION, LocalSuperLink
from simulations.runner.toml_text import format_value
from simulations.storage.results import RunFolder
from tests.deployment.counting_proxy import LOOPBACK, Link
from tests.deployment.fork_server import start_fork_server
from tests.deployment.node import TIMEOUT_SECONDS, Node, wait_for
from tests.support.app_copy import copy_app

REPOSITORY = Path(__file__).resolve().parents[2]
_PROJECT = """
[project]
name = "bundled"
version = "1.0.0"

[tool.flwr.app]
publisher = "fl-lowrank"
fab-include = ["**/*.py"]

[tool.flwr.app.components]
serverapp = "{module}:server"
clientapp = "{module}:client"

[tool.flwr.app.config]
"""


def make_app(folder: Path) -> Path:
    """Copy the project as an app whose clients run the mod of ``watched.py``."""
    copy_app(folder)
    shutil.copy(Path(__file__).with_name("watched.py"), folder / "watched.py")
    text = (REPOSITORY / "pyproject.toml").read_text("utf-8")
    text = text.replace('"simulations.client_app:app"', '"watched:app"')
    text = text.replace("fab-include = [", 'fab-include = [\n    "watched.py",')
    (folder / "pyproject.toml").write_text(text, "utf-8")
    return folder


def bundle_app(
    folder: Path,
    source: Path,
    config: Mapping[str, Any] | None = None,
    *,
    settings: Mapping[str, Any] | None = None,
    with_library: bool = True,
) -> Path:
    """Write an app of a module with `server` and `client`, and of this clone's library.

    Without the library, the bundle is small, and the app uses the installed fl-lowrank.
    With `settings`, the module's ``build_apps`` creates both objects from them.
    Unlike the run config, these settings can decide which mods a client has.
    """
    folder.mkdir()
    if with_library:
        ignored = shutil.ignore_patterns("__pycache__")
        for name in "clients", "fl_lowrank", "strategies":
            shutil.copytree(REPOSITORY / name, folder / name, ignore=ignored)
    code = source.read_text("utf-8")
    if settings is not None:
        code += f"apps = build_apps(**{dict(settings)!r})\n"
        code += "server = apps[0]\nclient = apps[1]\n"  # Flower looks for assignments
    (folder / source.name).write_text(code, "utf-8")
    defaults = {**(config or {}), "out": "", "checkpoint": ""}
    lines = (f"{key} = {format_value(key, x)}\n" for key, x in defaults.items())
    text = _PROJECT.format(module=source.stem) + "".join(lines)
    (folder / "pyproject.toml").write_text(text, "utf-8")
    return folder


class Federation:
    """A SuperLink and its SuperNodes, which serve one run.

    ClientApp processes are forks of a server that has imported PyTorch, Flower and the
    modules in `preload`. The first `num_cold_nodes` nodes do not use that server.
    `network` is the link of every node, or has one link for each node.
    """

    def __init__(
        self,
        folder: Path,
        num_nodes: int,
        *,
        link_options: Sequence[str] = ("--insecure",),
        trust: str = "insecure = true",
        node_options: Callable[[int], Sequence[str]] = lambda _: ("--insecure",),
        before: Sequence[Sequence[str]] = (),
        network: Link | Sequence[Link] = LOOPBACK,
        preload: Sequence[str] = (),
        num_cold_nodes: int = 0,
    ) -> None:
        self.folder = folder
        self.results = RunFolder(folder / "run")
        self.checkpoint = folder / "checkpoint"
        self.log_path = folder / "flwr-run.txt"
        self.link = LocalSuperLink(
            folder / "superlink.txt", options=link_options, trust=trust
        )
        self.nodes: list[Node] = []
        self.config: Mapping[str, Any] = {}
        self._num_nodes = num_nodes
        self._node_options = node_options
        self._before = before
        self._links = [network] * num_nodes if isinstance(network, Link) else network
        self._preload = preload
        self._num_cold_nodes = num_cold_nodes
        self._run: subprocess.Popen[bytes] | None = None
        self._stack = ExitStack()

    def __enter__(self) -> Federation:
        with ExitStack() as stack:
            # Closed after the link has stopped all processes.
            last = stack.enter_context(ExitStack())
            stack.enter_context(self.link)
            environment = self.link.environment() | {"OMP_NUM_THREADS": "1"}
            launchers = self.link.neutral_folder.with_name("launchers")
            last.enter_context(start_fork_server(launchers, environment, self._preload))
            forking = {"PATH": f"{launchers}{os.pathsep}{environment['PATH']}"}
            for i in range(self._num_nodes):
                node = Node(
                    self.link,
                    self.folder / f"node-{i}",
                    environment if i < self._num_cold_nodes else environment | forking,
                    partition=i,
                    num_partitions=self._num_nodes,
                    options=self._node_options(i),
                    network=self._links[i],
                )
                last.enter_context(node.relay)
                self.nodes.append(node)
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stack.close()
        for node in self.nodes:
            node.stop()
        if self._run is not None:
            self._run.wait()

    def start_nodes(self) -> None:
        """Start all SuperNodes and wait until they are connected."""
        for arguments in self._before:
            self._flwr(*arguments)
        for node in self.nodes:
            node.start()
        for node in self.nodes:
            node.wait_until_connected()

    def start_run(self, app: Path, config: Mapping[str, Any]) -> None:
        """Submit the app."""
        assert self.results.path is not None
        self.config = config
        places = {"out": str(self.results.path), "checkpoint": str(self.checkpoint)}
        self._run = self.link.start_flwr(
            *("run", str(app), CONNECTION, "--stream"),
            *("--run-config", to_toml({**config, **places})),
            log_path=self.log_path,
        )

    def wait_for_round(self, number: int) -> None:
        """Wait until a round has ended."""

        def ended() -> bool:
            assert self._run is not None
            assert self._run.poll() is None, self.read_log()
            return len(self.results.read_rounds()) > number

        wait_for(ended, f"round {number} has ended")

    def wait_for_end(self) -> str:
        """Wait until the run has ended, and return its status."""
        assert self._run is not None
        self._run.wait(TIMEOUT_SECONDS)
        return str(self.link.last_run()["status"])

    def _flwr(self, *arguments: str) -> None:
        """Run a ``flwr`` command, and check that it succeeds."""
        done = self.link.start_flwr(*arguments, log_path=self.log_path)
        assert done.wait(TIMEOUT_SECONDS) == 0, self.log_path.read_text("utf-8")

    def read_log(self) -> str:
        """Return the output of ``flwr run``."""
        return self.log_path.read_text("utf-8")
