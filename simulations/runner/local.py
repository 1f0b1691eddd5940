"""Executables, cores, folders and ports on the local machine."""

import os
import shutil
import socket
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import fl_lowrank

#: The folder from which this process has imported fl-lowrank.
IMPORT_FOLDER = Path(fl_lowrank.__file__).resolve().parents[1]
#: In a clone, the simulations are next to the package, and not inside it.
IS_CLONE = Path(__file__).resolve().parents[2] == IMPORT_FOLDER
#: A Unix socket's path may have 103 bytes, of which Ray needs 72 below its folder.
_LONGEST_SOCKET_FOLDER = 31
_SHORT_PARENTS = ("/tmp", "/var/tmp", "/dev/shm")


def command(name: str) -> str:
    """Locate an executable of this environment, even if it is not activated."""
    beside = Path(sys.executable).parent / name
    return str(beside) if beside.exists() else shutil.which(name) or name


def count_cores() -> int:
    """Return the number of cores that this process may use.

    Unlike `os.cpu_count` and Ray, this respects the CPU affinity, by which SLURM limits
    a job. It also respects the quota of a container.
    """
    import joblib  # slow to import, and not needed by all commands

    return int(joblib.cpu_count())


def make_socket_folder() -> Path:
    """Create a private temporary folder whose path is short enough for Ray's sockets.

    The user's temporary folder is preferred, and is also the last resort.
    """
    for parent in (tempfile.gettempdir(), *_SHORT_PARENTS):
        with suppress(OSError):
            folder = Path(tempfile.mkdtemp(prefix="flr-", dir=parent))
            if len(os.fsencode(folder)) <= _LONGEST_SOCKET_FOLDER:
                return folder
            folder.rmdir()
    return Path(tempfile.mkdtemp(prefix="flr-"))


def free_port() -> int:
    """Return an unused TCP port on 127.0.0.1."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port: int = listener.getsockname()[1]
        return port


def answers(port: int) -> bool:
    """Return whether a server listens on a TCP port of 127.0.0.1."""
    with socket.socket() as client:
        client.settimeout(1.0)
        return client.connect_ex(("127.0.0.1", port)) == 0
