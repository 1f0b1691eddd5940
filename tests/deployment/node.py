"""One SuperNode process, with its supervisor, relay and folders."""

import re
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from simulations.runner.local import command, free_port
from simulations.runner.superlink import LocalSuperLink
from tests.deployment.counting_proxy import Link, Relay

#: Timeout of every wait, long enough for a busy machine.
TIMEOUT_SECONDS = 1500.0
#: Delay before the supervisor restarts a SuperNode.
RESTART_SECONDS = 5
_LOOP = 'while true; do "$@"; sleep "$PAUSE"; done'


class Node:
    """One supervised SuperNode, behind a relay, with separate folders."""

    def __init__(
        self,
        link: LocalSuperLink,
        folder: Path,
        environment: dict[str, str],
        *,
        partition: int,
        num_partitions: int,
        options: Sequence[str],
        network: Link,
    ) -> None:
        self.key = f"partition-{partition}"
        self.state_folder = folder / "memory"
        self.records_folder = folder / "records"
        self.log_path = folder / "log.txt"
        self.relay = Relay(link.port, network)
        self.records_folder.mkdir(parents=True)
        (folder / "home").mkdir()
        self._folder = link.neutral_folder
        self._command = [
            *("sh", "-c", _LOOP, "loop", command("flower-supernode"), *options),
            *("--superlink", f"127.0.0.1:{self.relay.port}"),
            *("--host", "127.0.0.1", "--port", str(free_port())),
            "--node-config",
            f"partition-id={partition} num-partitions={num_partitions} "
            f'fl-lowrank-memory-dir="{self.state_folder}"',
        ]
        self._environment = environment | {
            "FLWR_HOME": str(folder / "home"),
            "FL_LOWRANK_WATCH": str(self.records_folder),
            "PAUSE": str(RESTART_SECONDS),
        }
        self._loop: subprocess.Popen[bytes] | None = None

    def add_config(self, text: str) -> None:
        """Extend the node config, before the start."""
        self._command[-1] += f" {text}"

    def restart_with(self, old: str, new: str) -> None:
        """Replace a part of the node config, and restart the SuperNode."""
        self.kill(permanently=True)
        self._command[-1] = self._command[-1].replace(old, new)
        self.start()

    def start(self) -> None:
        """Start the SuperNode under its supervisor loop."""
        with self.log_path.open("ab") as log:
            self._loop = subprocess.Popen(
                self._command,
                cwd=self._folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def wait_until_connected(self, times: int = 1) -> None:
        """Wait until the SuperNode has connected ``times`` times."""
        wait_for(lambda: len(self.ids()) >= times, f"{self.key} has connected")

    def wait_until_replied(self) -> None:
        """Wait until the SuperNode has sent a reply since it last connected."""

        def has_replied() -> bool:
            log = self.log_path.read_text("utf-8")
            return "Sent successfully" in log.rpartition("SuperNode ID")[2]

        wait_for(has_replied, f"{self.key} has replied")

    def ids(self) -> list[str]:
        """Return all node IDs that the SuperNode has had."""
        if not self.log_path.exists():
            return []
        return re.findall(r"SuperNode ID: (\d+)", self.log_path.read_text("utf-8"))

    def count_cpu_seconds(self) -> float:
        """Return the CPU time of the SuperNode and all processes that it started."""
        assert self._loop is not None
        loop = psutil.Process(self._loop.pid)
        while loop.is_running():
            # The time of a process that ends meanwhile moves to its parent.
            with suppress(psutil.NoSuchProcess):
                times = [x.cpu_times() for x in loop.children(recursive=True)]
                return sum(
                    x.user + x.system + x.children_user + x.children_system
                    for x in times
                )
        raise psutil.NoSuchProcess(loop.pid)

    def set_breakpoint(self, place: str, *, first_round: int = 0) -> None:
        """Make the client pause at the breakpoint ``place``, from a round on."""
        new = self.records_folder / "breakpoint.new"
        new.write_text(str(first_round))
        new.replace(self.records_folder / place)

    def wait_for_breakpoint(self, place: str) -> None:
        """Wait until the client has paused at the breakpoint ``place``."""
        path = self.records_folder / f"{place}.reached"
        wait_for(path.exists, f"{self.key} is at {place!r}")

    def resume(self) -> None:
        """Remove the breakpoints that the client has reached."""
        for path in self.records_folder.glob("*.reached"):
            path.with_suffix("").unlink()
            path.unlink()

    def kill(self, *, permanently: bool) -> None:
        """Kill the SuperNode and its apps; if `permanently`, also the supervisor."""
        assert self._loop is not None
        loop = psutil.Process(self._loop.pid)
        processes = loop.children(recursive=True)
        # A paused client has left its process ID; a fork is no child of the SuperNode.
        paused = self.records_folder.glob("*.reached")
        processes += [psutil.Process(int(path.read_text())) for path in paused]
        if permanently:
            loop.kill()
            self._loop.wait()
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(processes, timeout=TIMEOUT_SECONDS)
        self.resume()

    def stop(self) -> None:
        """Reap the supervisor, once all processes are stopped."""
        if self._loop is not None:
            self._loop.wait()


def wait_for(done: Callable[[], bool], what: str) -> None:
    """Wait until ``done()`` is true."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not done():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.2)
