"""Tables and plots of an experiment, built from its result files only.

``python -m simulations report runs/NAME`` regenerates them.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table
from rich.text import Text

from fl_lowrank.defaults import AUTO
from fl_lowrank.parsing import command

from ..command import run_command
from ..errors import SimulationError
from .array_report import array_table
from .baseline import SOURCE, baseline_of
from .figures import write_figure, write_picture
from .graph_report import draw, graph_table
from .notes import notes
from .summary import Summary, read_summaries
from .tables import new_table

_LEVEL = 0.9
_LEVEL_STEP = 0.05
#: Downlink settings that row labels omit: uncompressed, and the default.
_UNNAMED = "identity()", AUTO


def write_report(
    root: Path, console: Console, level: float = _LEVEL, *, arrays: bool = False
) -> None:
    """Print the tables of an experiment, and write its plots into its folder.

    `level` is the target accuracy: the report shows the first round that reaches it.
    If no setting does, the target follows from the best one.
    `arrays` adds a table of the bytes of each array in a client's message.
    """
    summaries = read_summaries(root)
    if not summaries:
        raise SimulationError(
            f"{root} holds no run with an evaluated round; expected a results folder "
            "of python -m simulations."
        )
    with_graph = [summary for summary in summaries if summary.graph]
    if with_graph:
        if len(with_graph) < len(summaries):
            raise SimulationError(
                f"{root} holds both federated and decentralised runs; pass a folder "
                "with one kind only."
            )
        console.print(graph_table(summaries))
        draw(root, summaries)
        return
    baseline = baseline_of(summaries)
    rows = [*summaries, baseline] if baseline else summaries
    console.print(_training_table(rows, _choose_target(rows, level)))
    console.print()
    console.print(_communication_table(rows))
    for note in [*notes(rows), *([SOURCE] if baseline else [])]:
        console.print(note, markup=False, highlight=False)
    for summary in summaries if arrays else ():
        console.print(array_table(summary))
    write_figure(root / "plot.png", rows)
    if len(summaries) == 1:
        conclusion = _conclusion(summaries[0], baseline)
        console.print(f"\n{conclusion}", highlight=False, soft_wrap=True)


def _conclusion(summary: Summary, baseline: Summary | None) -> str:
    """Summarize a run: the final accuracy or loss, and the traffic."""
    reference = f" (plain Flower: {_quality(baseline)})" if baseline else ""
    dense = baseline.bytes_up if baseline else summary.bytes_up_dense
    traffic, directions = f"{_short_megabytes(summary.bytes_up)} uplink", ""
    # Plain Flower's downlink is as large as its uplink.
    if summary.bytes_down < dense / 2:
        traffic += f" and {_short_megabytes(summary.bytes_down)} downlink"
        directions = " each"
    if summary.bytes_up < dense:
        traffic += f" (plain Flower: {_short_megabytes(dense)}{directions})"
    return (
        f"Final test {'loss' if summary.is_text else 'accuracy'}: {_quality(summary)} "
        f"after {summary.num_rounds} rounds{reference}.\nTraffic: {traffic}."
    )


def _quality(summary: Summary) -> str:
    """Format the final model's metric; the table's mean lags behind in a short run."""
    if summary.is_text:
        return f"{summary.loss[-1]:.2f}"
    return f"{summary.accuracy[-1]:.1%}"


def _short_megabytes(size_bytes: float) -> str:
    size = size_bytes / 1e6
    return f"{size:.{0 if size >= 10 else 1 if size >= 1 else 2}f} MB"


def _choose_target(summaries: Sequence[Summary], level: float) -> float:
    """Return ``level``, or else the last multiple of 5% below the best accuracy."""
    if any(s.first_round_reaching(level) is not None for s in summaries):
        return level
    best = max(summary.last_accuracy for summary in summaries)
    return math.floor(best / _LEVEL_STEP) * _LEVEL_STEP


def _training_table(summaries: Sequence[Summary], target: float) -> Table:
    """Tabulate the model quality of each setting, its compression error, and times."""
    is_text = all(summary.is_text for summary in summaries)
    if is_text:
        headers = ["Test loss"]
        caption = "Test loss: nats per character, after the last round"
    else:
        has_clock = any(summary.hours[-1] for summary in summaries)
        unit = "Time" if has_clock else "Rounds"
        headers = ["Test\naccuracy", f"{unit} to\n{target:.0%} accuracy"]
        caption = f"Test accuracy: {_describe_average(summaries)}"
    if any(len(summary.runs) > 1 for summary in summaries):
        caption += ", ± standard deviation over seeds"
    caption += ".\nnmse: mean squared compression error, relative to the squared norm"
    headers += ["Uplink\nnmse", "Encoding and\ndecoding (s)", "Wall\ntime (s)"]
    table = new_table(headers, f"{caption}.", title="Training")
    for summary in summaries:
        table.add_row(
            Text(_label(summary)),
            *((_loss(summary),) if is_text else _accuracy(summary, target)),
            "-" if summary.nmse is None else f"{summary.nmse:.3g}",
            f"{summary.codec_seconds:.1f}",
            f"{summary.wall_seconds:.0f}" if summary.wall_seconds else "-",
        )
    return table


def _describe_average(summaries: Sequence[Summary]) -> str:
    """Say how many evaluations the accuracies average; short runs have fewer."""
    counts = [summary.num_averaged for summary in summaries]
    least, most = min(counts), max(counts)
    if most == 1:
        return "the last evaluation"
    count = str(most) if least == most else f"{least} to {most}"
    return f"mean of the last {count} evaluations"


def _communication_table(summaries: Sequence[Summary]) -> Table:
    """Tabulate the traffic and the compression ratios of each setting."""
    table = new_table(
        [
            *("Uplink\n(MB)", "Downlink\n(MB)", "Evaluation\n(MB)"),
            *("Uplink\nratio", "Downlink\nratio", "Total\nratio"),
        ],
        "MB: sum over all clients and rounds, without Flower's overhead.\n"
        "Ratio: compression ratio, uncompressed size / bytes sent.",
        title="Communication",
    )
    for summary in summaries:
        sizes = summary.bytes_up, summary.bytes_down, summary.bytes_evaluate
        ratios = summary.uplink_ratio, summary.downlink_ratio, summary.total_ratio
        table.add_row(
            Text(_label(summary)),
            *map(_megabytes, sizes),
            *(f"{ratio:.1f}x" if ratio else "-" for ratio in ratios),
        )
    return table


def _label(summary: Summary) -> str:
    """Return the setting's name, with the downlink spec if it is a custom one."""
    downlink = summary.config.get("run_config", {}).get("downlink", AUTO)
    is_implied = downlink in _UNNAMED or downlink in summary.name
    return summary.name if is_implied else f"{summary.name}\ndownlink {downlink}"


def _megabytes(size_bytes: float) -> str:
    return f"{size_bytes / 1e6:.{2 if size_bytes < 1e9 else 0}f}"


def _accuracy(summary: Summary, level: float) -> tuple[str, str]:
    """Format the final accuracy, and the round or time that first reached `level`."""
    reached, when = summary.first_round_reaching(level), "never"
    if reached is not None:
        (hours,) = summary.hours[summary.evaluated_rounds == reached]
        when = f"{60 * hours:.1f} min" if hours else str(reached)
    return _with_deviation(summary.last_accuracy, summary.last_accuracy_deviation), when


def _loss(summary: Summary) -> str:
    return _with_deviation(summary.loss[-1], summary.last_loss_deviation)


def _with_deviation(mean: float, deviation: float | None) -> str:
    return f"{mean:.4f}" + ("" if deviation is None else f" ± {deviation:.3f}")


def main(argv: Sequence[str] | None = None) -> int:
    """Report on the folder named on the command line, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m simulations report",
        description="Print the tables of an experiment and redraw its plots, from its "
        "result files.",
    )
    parser.add_argument(
        "root", type=Path, help="results folder of an experiment, e.g. runs/NAME"
    )
    parser.add_argument(
        "--level",
        type=command.parse_float,
        default=_LEVEL,
        help="target accuracy, from 0 to 1: the table shows the first round that "
        "reaches it; if no run does, a lower one is used (default: %(default)s)",
    )
    parser.add_argument(
        "--arrays",
        action="store_true",
        help="also show how many bytes each array takes in a client's message",
    )

    parser.add_argument(
        "--picture",
        type=Path,
        help="also plot accuracy against time and against traffic into this PNG file",
    )

    def report() -> None:
        found = parser.parse_args(command.normalize_flags(argv))
        write_report(found.root, Console(), found.level, arrays=found.arrays)
        if found.picture is not None:
            write_picture(found.picture, read_summaries(found.root))

    return run_command(report)
