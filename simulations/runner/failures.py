"""Explain in one sentence why a run failed, from the files in its folder."""

import re
from pathlib import Path

from ..common.devices import OUT_OF_MEMORY
from ..errors import SimulationError, strip_colours
from ..messages.client_failures import ClientError
from ..storage.results import LOG_NAME, RunFolder

#: Ray's message when its startup times out. The limit cannot be configured.
_RAY_LATE = "node timed out during startup"
_CLIENT_ERROR = re.compile(r"Received error in reply from node \d+: (.*)")


class RayTimeoutError(SimulationError):
    """Ray's startup timed out, which happens on a temporarily busy machine."""


def check_ray(log_path: Path, begin: int) -> None:
    """Raise `RayTimeoutError` if the log reports a timeout after byte offset `begin`.

    The log before that offset belongs to earlier attempts.
    """
    if _RAY_LATE in _read(log_path, begin):
        raise RayTimeoutError(
            "Ray did not start within its limit of 30 s, in two attempts: reduce the "
            f"load on this machine, or use --engine loopback; see {log_path}."
        )


def raise_recorded_error(folder: Path, fewer_processes: str) -> None:
    """Raise the error that the ServerApp recorded in error.json, if there is one.

    The first client error in the log is appended as a hint. `fewer_processes` is the
    flag that leaves each process more GPU memory; empty if each has a whole GPU.
    """
    error = RunFolder(folder).read("error.json")
    if error is None:
        return
    log_path = folder / LOG_NAME
    if OUT_OF_MEMORY in str(error["message"]):
        remedy = "lower --batch-size, or choose a smaller --model"
        if fewer_processes:
            remedy = f"give each process more of it with {fewer_processes}, or {remedy}"
        raise SimulationError(f"a client {OUT_OF_MEMORY}: {remedy}; see {log_path}.")
    message = " ".join(str(error["message"]).split()).rstrip(".")
    if error["type"] == ClientError.__name__:
        raise SimulationError(
            f"{message}; see {log_path}. To continue the run, pass "
            "--resume and the folder's --name."
        )
    if error["type"] != SimulationError.__name__:
        message = f"{error['type']}: {message}"
    client = _CLIENT_ERROR.search(_read(log_path))
    said = client[1].strip().rstrip(".") if client else ""
    hint = f" (client error: {said})" if said and said not in message else ""
    raise SimulationError(f"the ServerApp failed: {message}{hint}; see {log_path}.")


def last_line(log_path: Path) -> str:
    """Return the last line of a log that is not empty, without colours."""
    lines = [line.strip() for line in _read(log_path).splitlines() if line.strip()]
    return lines[-1] if lines else "no output"


def _read(log_path: Path, begin: int = 0) -> str:
    if not log_path.exists():
        return ""
    text = log_path.read_bytes()[begin:].decode("utf-8", errors="replace")
    return strip_colours(text)
