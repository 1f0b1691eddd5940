"""Start ClientApp processes as forks of a process that has already imported PyTorch.

A SuperNode runs ``flwr-clientapp`` once per message, and most of that process's time
goes into importing PyTorch and Flower. Here the command of that name is a launcher,
which passes its arguments, environment and output to a server. The server forks, and
the fork runs Flower's real entry point. Each message still gets a new process, which
loads fl-lowrank from the app bundle, so this module must not import the project.
"""

import gc
import importlib
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from importlib.metadata import entry_points
from pathlib import Path

_PROGRAM = "flwr-clientapp"
_LAUNCHER = """\
#!{python} -IS
import json, os, socket, sys

with socket.socket(socket.AF_UNIX) as server:
    server.connect({address!r})
    socket.send_fds(server, [b"."], [1, 2])
    server.sendall(json.dumps([sys.argv, dict(os.environ)]).encode())
"""


def start_fork_server(
    folder: Path, environment: Mapping[str, str], modules: Sequence[str]
) -> subprocess.Popen[bytes]:
    """Start a server that imports `modules`, and write its launcher into `folder`.

    A SuperNode uses the server if `folder` is first on its ``PATH``.
    """
    folder.mkdir()
    address, launcher = str(folder / "socket"), folder / _PROGRAM
    launcher.write_text(_LAUNCHER.format(python=sys.executable, address=address))
    launcher.chmod(0o755)
    # Listen right away, so that launchers queue up while the server is importing.
    with socket.create_server(address, family=socket.AF_UNIX) as listener:
        command = [sys.executable, "-P", __file__, *modules]
        return subprocess.Popen(command, cwd=folder, env=environment, stdin=listener)


def _wait_for_launch() -> socket.socket:
    """Fork for each launcher that connects; return its connection in the fork only."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the system reaps the forks
    with socket.socket(fileno=os.dup(sys.stdin.fileno())) as listener:
        while True:
            connection, _ = listener.accept()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return connection
            connection.close()


def _replace_launcher(connection: socket.socket) -> None:
    """Take over the launcher's output, arguments and environment."""
    with connection, connection.makefile("rb") as stream:
        _, (stdout, stderr), _, _ = socket.recv_fds(connection, 1, 2)
        sys.argv, environment = json.load(stream)
    os.dup2(stdout, 1)
    os.dup2(stderr, 2)
    os.environ.clear()
    os.environ.update(environment)


def main() -> None:
    """Import the modules that the arguments name, and serve launchers."""
    gc.disable()
    import numpy as np
    import torch

    (entry_point,) = entry_points(group="console_scripts", name=_PROGRAM)
    run_client_app = entry_point.load()
    for name in sys.argv[1:]:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()
    _replace_launcher(_wait_for_launch())
    # New processes do not share the state of their random number generators.
    np.random.seed()  # noqa: NPY002
    torch.seed()
    run_client_app()


if __name__ == "__main__":
    main()
