"""Exit codes, flags for the results' folder, and checks that several commands share."""

from __future__ import annotations

import argparse
import signal
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from types import FrameType
from typing import Any

from fl_lowrank.parsing import command
from fl_lowrank.parsing.values import path
from fl_lowrank.system import STOP_SIGNALS, escape_unencodable_output

from .errors import SimulationError

#: Settings that may be changed for all rows of a table at once, and are never compared.
FREE = ("num-rounds", "evaluate-every", "seed")


def run_command(action: Callable[[], None]) -> int:
    """Run a command, and give its exit code.

    A `SimulationError` is printed as one sentence. The action should also read the
    arguments, so that their errors are printed like this too.
    """
    escape_unencodable_output()
    for number in STOP_SIGNALS:
        signal.signal(number, _leave)
    try:
        action()
    except SimulationError as error:
        # Printed without rich, which would wrap the line.
        print(f"Error: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("Interrupted; everything that was started is stopped.", file=sys.stderr)
        return 130
    return 0


def add_folder_flags(parser: argparse.ArgumentParser, num_jobs: int, jobs: str) -> None:
    """Add the flags for the results' folder and for the number of runs side by side."""
    parser.add_argument(
        "--name",
        help="name of the results' folder (default: the experiment and the time)",
    )
    parser.add_argument(
        "--resume",
        action="store_true",
        help="go on in the folder --name: complete runs in it are not repeated",
    )
    parser.add_argument(
        "--out",
        default="runs",
        help="folder in which the folder --name lies (%(default)s)",
    )
    parser.add_argument(
        "--num-jobs", type=command.whole, default=num_jobs, help=f"{jobs} (%(default)s)"
    )


def folder_of(found: argparse.Namespace, experiment: str) -> Path:
    """Give the folder that the flags of `add_folder_flags` name.

    Without ``--name`` the folder is named after the experiment and the time.
    """
    if found.num_jobs < 1:
        raise SimulationError(f"--num-jobs must be at least 1, found {found.num_jobs}.")
    if found.resume and not found.name:
        raise SimulationError("--resume needs the --name of what to go on with.")
    name = found.name or f"{experiment}-{time.strftime('%Y%m%d-%H%M%S')}"
    return (path(found.out) or Path()).resolve() / name


def check_unused(folder: Path) -> None:
    """Refuse a folder that is not empty: the results of two runs would mix."""
    if folder.exists() and any(folder.iterdir()):
        raise SimulationError(
            f"{folder} holds another run already: choose another --name, remove it, or "
            "go on with it by --resume."
        )


def check_overrides(
    settings: Mapping[str, Mapping[str, Any]], overrides: Iterable[str], advice: str
) -> None:
    """Refuse to override a setting in which the rows of a table differ.

    `settings` has all settings of each row, by the row's name. Those of `FREE` may
    always be overridden. The advice ends the error message.
    """
    first, *others = settings
    for key in overrides:
        if key.replace("_", "-") in FREE:
            continue
        for other in others:
            found = settings[first][key], settings[other][key]
            if found[0] != found[1]:
                raise SimulationError(
                    f"--{key.replace('_', '-')} is what {first} ({found[0]!r}) and "
                    f"{other} ({found[1]!r}) differ in: leave it out, or {advice}."
                )


def _leave(number: int, frame: FrameType | None) -> None:
    # An exception lets context managers stop every process that was started.
    raise SystemExit(128 + number)
