"""``fl-lowrank simulate lossy``: run all scenarios, and check their outcomes."""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from rich.console import Console
from rich.progress import track
from rich.table import Table

from fl_lowrank.parsing import command

from ...common.command import run_command
from ...common.console import create_console
from ...errors import SimulationError
from .cases import COMMIT_RULES, SCENARIOS, SETTINGS, LossyProblem, run
from .descent import Descent

#: Runs with inconsistent state must stall above this gradient norm; otherwise the
#: problem is too easy to show a difference.
FAR = 1e-3


@dataclass(frozen=True)
class LossyRun:
    """One run, with its step size and the names of its problem, faults and commit rule.

    `problem`, `fate` and `way` are keys of `SETTINGS`, `SCENARIOS` and `COMMIT_RULES`.
    """

    problem: str
    fate: str
    way: str
    step: float
    descent: Descent

    @property
    def met(self) -> bool | None:
        """Whether the run had the expected outcome; None if nothing is expected.

        Nothing is expected of clients that save too late, nor of commit on send when no
        fault makes the state diverge.
        """
        match self.way:
            case "protocol":
                return self.descent.reached
            case "commit on send" if SCENARIOS[self.fate].parts:
                return self.descent.floor >= FAR
        return None


def main(argv: Sequence[str] | None = None) -> int:
    """Run the requested scenarios; return 0 only if all outcomes are as expected."""
    console = create_console(width=None if sys.stdout.isatty() else 110)
    return run_command(lambda: _run(argv, console))


def show(rows: Sequence[LossyRun], console: Console) -> None:
    """Print runs as a table."""
    table = Table(
        caption="EF21 with Top-k (10%); 20 clients, half of them sampled per round. "
        "Error floor: the smallest gradient norm in the second half of the run. "
        "Check: the protocol must converge, and commit on send must stall once its "
        "state diverges.",
        padding=0,  # to fit 80 columns
    )
    table.add_column("Problem", no_wrap=True)
    for title in ("Step\nsize", "Faults", "Commit rule"):
        table.add_column(title)
    for title in ("Rounds to\nnorm 1e-10", "Error\nfloor", "Check"):
        table.add_column(title, justify="right")
    for row in rows:
        descent = row.descent
        table.add_row(
            row.problem,
            f"{row.step:.3g}",
            row.fate,
            row.way,
            str(descent.num_rounds) if descent.reached else "never",
            "" if descent.reached else f"{descent.floor:.1e}",
            {True: "ok", False: "FAILED", None: ""}[row.met],
        )
    console.print(table)


def _run(argv: Sequence[str] | None, console: Console) -> None:
    parser = command.Parser(
        prog="fl-lowrank simulate lossy",
        description="Test EF21's convergence under message loss, client crashes and "
        "state loss.",
    )
    parser.add_argument(
        "--problem",
        action="append",
        type=command.one_of(SETTINGS),
        choices=list(SETTINGS),
        help="run only this problem (may be repeated); mushrooms downloads its data",
    )
    names = parser.parse_args(command.normalize_flags(argv)).problem or list(SETTINGS)
    torch.set_num_threads(1)
    cases = list(_cases({name: SETTINGS[name]() for name in names}))
    rows = [
        LossyRun(name, fate, commit_rule, setting.step, run(setting, fate, commit_rule))
        for name, setting, fate, commit_rule in track(
            cases, "running", console=console, transient=True
        )
    ]
    show(rows, console)
    if missed := sum(row.met is False for row in rows):
        raise SimulationError(
            f"{missed} of {len(rows)} runs did not have the expected outcome."
        )


def _cases(
    settings: dict[str, LossyProblem],
) -> Iterator[tuple[str, LossyProblem, str, str]]:
    """Yield all cases, except late saving in scenarios without crashes."""
    for name, setting in settings.items():
        for fate in SCENARIOS:
            for commit_rule in COMMIT_RULES:
                if commit_rule != "protocol, saved late" or "killed" in fate:
                    yield name, setting, fate, commit_rule
