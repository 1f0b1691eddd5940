"""``fl-lowrank simulate moments``: measure all families, and judge the claims."""

import argparse
import sys
from collections.abc import Sequence

import torch
from rich.console import Console
from rich.progress import track
from rich.table import Table

from fl_lowrank.parsing import command
from fl_lowrank.parsing.values import parse_path

from ...common.command import run_command
from ...common.console import create_console
from ...settings.options import add_flags
from .claims import judge
from .figures import write_figure
from .measuring import COMPRESSIONS, FamilyRow, exchanges, measure
from .methods import METHODS
from .sampling import NUM_TURNS, MomentsSettings, TextTraining


def main(argv: Sequence[str] | None = None) -> int:
    """Run the comparison, and return the exit code."""
    console = create_console(width=None if sys.stdout.isatty() else 110)
    return run_command(lambda: _run(argv, console))


def _run(argv: Sequence[str] | None, console: Console) -> None:
    found = _parser().parse_args(command.normalize_flags(argv))
    settings = MomentsSettings(**MomentsSettings.fields_in(found))
    torch.set_num_threads(1)
    training = TextTraining.of(settings)
    size = sum(parameter.numel() for parameter in training.model.parameters())
    console.print(
        f"Training a transformer of {size:,} parameters on {settings.dataset} for "
        f"{settings.num_steps} steps."
    )
    samples, hosts = training.sample(settings)
    rows = list(
        track(
            measure(samples),
            "compressing",
            total=len(METHODS) * len(COMPRESSIONS),
            console=console,
            transient=True,
        )
    )
    console.print(_table(rows))
    for claim in judge(rows, exchanges(hosts)):
        console.print(f"\n{claim.text}: {claim.verdict.value}.")
        for part in claim.parts:
            console.print(f"  {part}")
    picture = parse_path(found.picture)
    if picture is not None:
        write_figure(picture, rows, settings)
        console.print(f"\nPlot: {picture}")


def _table(rows: Sequence[FamilyRow]) -> Table:
    table = Table(
        caption=f"Errors are relative, and averaged over {NUM_TURNS} snapshots of the "
        "run. m and v are AdamW's first and second moments. Step error is that of "
        "AdamW's step when v is compressed directly, or when sqrt(v) is compressed "
        "and clamped from below. Size and CPU time are for encoding and decoding m "
        "and v once.",
        padding=0,  # to fit 80 columns
    )
    table.add_column("Method")
    for title in (
        *("Ratio", "Size\n(kB)", "Error\nof m", "Error\nof v", "Step error\nvia v"),
        *("Error of\nsqrt(v)", "Step error\nvia sqrt(v)", "Time\n(ms)"),
    ):
        table.add_column(title, justify="right")
    for row in rows:
        errors = row.first, row.second, row.step, row.root, row.step_by_root
        table.add_row(
            row.method,
            f"{row.ratio:.0f}x",
            f"{row.size_bytes / 1000:.1f}",
            *map(_short, errors),
            f"{1000 * row.seconds:.0f}",
            end_section=row.method == list(METHODS)[-1],
        )
    return table


def _short(error: float) -> str:
    if error < 10:
        return f"{error:.2f}"
    return f"{error:.0f}" if error < 1e4 else f"{error:.0e}"


def _parser() -> argparse.ArgumentParser:
    parser = command.Parser(
        prog="fl-lowrank simulate moments",
        description="Compare compressors on AdamW's moments, sampled while training a "
        "language model.",
    )
    add_flags(
        parser, "The training run from which the moments are sampled.", MomentsSettings
    )
    # The data set's default depends on the data folder, and is filled in later.
    defaults = MomentsSettings()
    parser.set_defaults(
        model=defaults.model, num_steps=defaults.num_steps, seed=defaults.seed
    )
    parser.add_argument(
        "--picture",
        metavar="FILE",
        default="runs/moments.png",
        help="output file for the plot of the errors (default: %(default)s)",
    )
    return parser
