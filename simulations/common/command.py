"""Exit codes, output folder flags and argument checks shared by the commands."""

import argparse
import signal
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from types import FrameType
from typing import Any

from fl_lowrank.errors import SettingError
from fl_lowrank.parsing import command
from fl_lowrank.parsing.values import parse_path
from fl_lowrank.runtime.system import STOP_SIGNALS, escape_unencodable_output

from ..errors import SimulationError

#: Settings that may be overridden for all rows of a table, and are never compared.
FREE = ("num-rounds", "evaluate-every", "seed")
DEFAULT_OUT = "runs"


def run_command(action: Callable[[], None]) -> int:
    """Run a command and return its exit code.

    A `SimulationError` or `SettingError` is printed as a single line. The action should
    also parse the arguments, so that parsing errors are printed in the same form.
    """
    escape_unencodable_output()
    for number in STOP_SIGNALS:
        signal.signal(number, _exit_on_signal)
    try:
        action()
    except (SimulationError, SettingError) as error:
        # Printed without rich, which would wrap the line.
        print(f"Error: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt as interrupt:
        print("Interrupted; all child processes were stopped.", file=sys.stderr)
        for note in getattr(interrupt, "__notes__", ()):
            print(note, file=sys.stderr)
        return 130
    return 0


def add_folder_flags(parser: argparse.ArgumentParser, num_jobs: int, jobs: str) -> None:
    """Add the flags for the output folder and for the number of parallel runs."""
    parser.add_argument(
        "--name",
        help="name of the output folder (default: experiment name and current time)",
    )
    parser.add_argument(
        "--resume",
        action="store_true",
        help="resume in the folder given by --name, skipping completed runs",
    )
    parser.add_argument(
        "--out",
        default=DEFAULT_OUT,
        help="parent of the output folder (%(default)s)",
    )
    parser.add_argument(
        "--num-jobs",
        type=command.parse_int,
        default=num_jobs,
        help=f"{jobs} (%(default)s)",
    )


def output_folder(found: argparse.Namespace, experiment: str) -> Path:
    """Return the output folder that the flags of `add_folder_flags` specify.

    Without ``--name``, the folder is named after the experiment and the current time.
    """
    if found.num_jobs < 1:
        raise SimulationError(f"--num-jobs must be at least 1, found {found.num_jobs}.")
    if found.resume and not found.name:
        raise SimulationError("--resume needs the --name of the folder to resume.")
    name = found.name or f"{experiment}-{time.strftime('%Y%m%d-%H%M%S')}"
    return (parse_path(found.out) or Path()).resolve() / name


def check_overrides(
    settings: Mapping[str, Mapping[str, Any]], overrides: Iterable[str], advice: str
) -> None:
    """Reject overrides of settings in which the rows of a table differ.

    `settings` maps each row's name to all of its settings. The settings in `FREE` may
    always be overridden. `advice` is appended to the error message.
    """
    first, *others = settings
    for key in overrides:
        if key.replace("_", "-") in FREE:
            continue
        for other in others:
            found = settings[first][key], settings[other][key]
            if found[0] != found[1]:
                raise SimulationError(
                    f"--{key.replace('_', '-')} would override the difference between "
                    f"{first} ({found[0]!r}) and {other} ({found[1]!r}): omit the "
                    f"flag, or {advice}."
                )


def _exit_on_signal(number: int, frame: FrameType | None) -> None:
    # An exception lets context managers stop all child processes.
    raise SystemExit(128 + number)
