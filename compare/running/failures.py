"""Describes the errors and warnings of an app."""

import dis
import logging
import re
import sys
import traceback
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import FrameType

from fl_lowrank.errors import CompressionError
from fl_lowrank.tools.testing.node import logger as node_logger

from ..record import RunRecord

#: The packages whose frames lead to the app's code.
_CALLERS = ("fl_lowrank", "flwr", "contextlib", "importlib", "pkgutil", "runpy")
_NUM_LAST_FRAMES = 3
_NEW_ARGUMENT = re.compile(r"argument.*'(group_id|server_round)'")


@contextmanager
def read_logs(record: RunRecord) -> Iterator[None]:
    """Copy the clients' exceptions and this library's warnings to a record."""

    def read(entry: logging.LogRecord) -> bool:
        if entry.name != "flwr" and entry.exc_info and (error := entry.exc_info[1]):
            text = describe_error(error)
            if isinstance(error, KeyError):
                text += "\nIf this is a key of the node config, pass --node-config."
            record.client_errors.append(text)
        elif entry.levelno == logging.WARNING and "Compress" in entry.getMessage():
            record.warnings.append(entry.getMessage())
        return True

    with ExitStack() as stack:
        for logger in (logging.getLogger("flwr"), node_logger):
            logger.addFilter(read)
            stack.callback(logger.removeFilter, read)
        yield


def is_normal_exit(error: BaseException) -> bool:
    """Return whether an exception ends a program with the exit code 0."""
    return isinstance(error, SystemExit) and not error.code


def is_raised_in(error: BaseException, folder: Path) -> bool:
    """Return whether a ``raise`` statement in a folder's code has caused an error."""
    last = error.__traceback__
    if last is None or isinstance(error, AssertionError):
        return False
    while last.tb_next is not None:
        last = last.tb_next
    code = last.tb_frame.f_code
    is_statement = dis.opname[code.co_code[last.tb_lasti]] == "RAISE_VARARGS"
    return is_statement and Path(code.co_filename).is_relative_to(folder)


def describe_error(error: BaseException) -> str:
    """Return a traceback from the app's first frame on, and any known remedy."""
    if isinstance(error, CompressionError):
        return str(error)
    summary = traceback.TracebackException.from_exception(error)
    summary.stack = extract_frames(traceback.walk_tb(error.__traceback__))
    lines = list(summary.format())
    if isinstance(error, ImportError) and (error.name or "").split(".")[0] == "flwr":
        lines.append('Flower has moved this name; see "Moved imports" in the manual.')
    elif isinstance(error, TypeError) and _NEW_ARGUMENT.search(str(error)):
        lines.append(
            'Flower has added this argument; see "Moved imports" in the manual.'
        )
    elif isinstance(error, ModuleNotFoundError):
        lines.append(
            "Install the app's dependencies next to fl-lowrank, for example with "
            f"`{sys.executable} -m pip install -e .` in the app's folder."
        )
    return "".join(lines).rstrip()


def extract_frames(stack: Iterable[tuple[FrameType, int]]) -> traceback.StackSummary:
    """Summarize a stack without the frames that only call the app's code."""
    frames = list(stack)
    packages = [
        frame.f_globals.get("__name__", "").split(".")[0] for frame, _ in frames
    ]
    own = [i for i, package in enumerate(packages) if package not in _CALLERS]
    end = own[-1] + 1 if own else -_NUM_LAST_FRAMES
    kept = [frames[i] for i in own] + frames[end:][-_NUM_LAST_FRAMES:]
    return traceback.StackSummary.extract(iter(kept))


def describe_plain_failure(error: str) -> str:
    """Introduce the error of the first run, which may be a limit of this command."""
    if error.rpartition("\n")[2].startswith("expected "):  # an exception names its type
        return f"this app cannot be compared:\n{error}"
    return f"the app fails with plain Flower:\n{error}"


def explain_failure(record: RunRecord) -> str:
    """Return why a finished run is useless, or an empty text."""
    errors = record.client_errors
    # Flower's strategies carry on even if no client ever succeeds.
    calls = [c for c in record.calls if c.kind.startswith("train")] or record.calls
    if calls and all(call.failure for call in calls):
        return f"every client failed:\n{errors[0] if errors else calls[0].failure}"
    if 0 < sum(not call.failure for call in calls) <= record.num_rejected:
        return "\n".join(["the server rejected every update", *record.warnings[:1]])
    if errors and not (record.num_rounds or record.error):
        return f"no client has trained:\n{errors[0]}"
    if record.error and errors:
        return f"{record.error}\nBefore that, a client failed:\n{errors[-1]}"
    if not (record.num_federations or record.error):
        return (
            "expected the script to call start_server, start_simulation or "
            "run_simulation, found no such call. If it runs Flower's Server itself, "
            "pass its strategy and its clients to compare_app"
        )
    if not (calls or record.error):
        return "expected the server to send messages to its clients, found none"
    return record.error
