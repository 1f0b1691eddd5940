"""Tables and figures of an experiment, from its result files only.

``python -m simulations report runs/NAME`` writes them anew.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console
from rich.table import Table
from rich.text import Text

from fl_lowrank.defaults import USUAL
from fl_lowrank.parsing import command

from ..command import run_command
from ..errors import SimulationError
from .array_report import array_table
from .baseline import SOURCE, baseline_of
from .figures import write_figure, write_picture
from .graph_report import draw, graph_table
from .notes import notes
from .summary import Summary, read_summaries

_LEVEL = 0.9
#: Downlinks that no table needs to name: whole models, and the usual one.
_UNNAMED = "identity()", USUAL
_NAME_WIDTH = 12


def write_report(
    root: Path, console: Console, level: float = _LEVEL, *, arrays: bool = False
) -> None:
    """Print the table of an experiment, and write its figures into its folder.

    The table has the first round whose accuracy reaches the level. With `arrays` a
    second table has the bytes of each array in a client's message.
    """
    summaries = read_summaries(root)
    if not summaries:
        raise SimulationError(f"{root} holds no run that was evaluated after a round.")
    with_graph = [summary for summary in summaries if summary.graph]
    if with_graph:
        if len(with_graph) < len(summaries):
            raise SimulationError(
                f"{root} holds training with a server and without: name a folder of "
                "one of them."
            )
        console.print(graph_table(summaries))
        draw(root, summaries)
        return
    baseline = baseline_of(summaries)
    rows = [*summaries, baseline] if baseline else summaries
    console.print(_table(rows, level))
    for note in [*notes(rows), *([SOURCE] if baseline else [])]:
        console.print(note, markup=False, highlight=False)
    for summary in summaries if arrays else ():
        console.print(array_table(summary))
    write_figure(root / "plot.png", rows)
    if len(summaries) == 1:
        told = _conclusion(summaries[0], baseline)
        console.print(f"\n{told}", highlight=False, soft_wrap=True)


def _conclusion(summary: Summary, baseline: Summary | None) -> str:
    """Sum up a training in one sentence."""
    known = f" (plain Flower {_quality(baseline)})" if baseline else ""
    dense = baseline.bytes_up if baseline else summary.bytes_up_dense
    sent, ways = f"{_short_megabytes(summary.bytes_up)} up", ""
    if summary.bytes_down < dense / 2:  # plain Flower sends as much down as up
        sent, ways = (
            f"{sent} and {_short_megabytes(summary.bytes_down)} down",
            " each way",
        )
    if summary.bytes_up < dense:
        sent += f" where plain Flower sends {_short_megabytes(dense)}{ways}"
    return f"{_quality(summary)} after {summary.num_rounds} rounds{known}; {sent}."


def _quality(summary: Summary) -> str:
    """Tell of the last model: the table's mean lags far behind in a short training."""
    if summary.is_text:
        return f"loss {summary.loss[-1]:.2f}"
    return f"{summary.accuracy[-1]:.1%}"


def _short_megabytes(size_bytes: float) -> str:
    size = size_bytes / 1e6
    return f"{size:.{0 if size >= 10 else 1 if size >= 1 else 2}f} MB"


def _table(summaries: Sequence[Summary], level: float) -> Table:
    texts = all(summary.is_text for summary in summaries)
    measure = (
        "loss: nats a character, after the last round"
        if texts
        else "accuracy: mean of the last 5 evaluations"
    )
    table = Table(
        padding=0,  # ten columns in eighty characters
        show_edge=False,
        caption=f"{measure} (± deviation over seeds); MB, and codec in seconds: "
        "all clients and rounds; x: float32 size / bytes sent",
    )
    for column in (
        "setting",
        *(("loss",) if texts else ("accuracy", f"{level:.0%} in")),
        "up MB",
        "down MB",
        "eval MB",
        "up x",
        "down x",
        "all x",
        "codec",
    ):
        table.add_column(
            column,
            justify="left" if column == "setting" else "right",
            overflow="fold",
            no_wrap=column != "setting",
            # In a narrow terminal the numbers must not squeeze the name out.
            min_width=_NAME_WIDTH if column == "setting" else None,
        )
    for summary in summaries:
        table.add_row(
            Text(_label(summary)),
            *((_loss(summary),) if texts else _accuracy(summary, level)),
            _megabytes(summary.bytes_up),
            _megabytes(summary.bytes_down),
            _megabytes(summary.bytes_evaluate),
            f"{summary.uplink_ratio:.1f}",
            f"{summary.downlink_ratio:.1f}",
            f"{summary.total_ratio:.1f}",
            f"{summary.codec_seconds:.1f}",
        )
    return table


def _label(summary: Summary) -> str:
    """Give the setting's name, with the downlink if the user has chosen one."""
    downlink = summary.config.get("run_config", {}).get("downlink", USUAL)
    told = downlink in _UNNAMED or downlink in summary.name
    return summary.name if told else f"{summary.name}\ndownlink {downlink}"


def _megabytes(size_bytes: float) -> str:
    return f"{size_bytes / 1e6:.{2 if size_bytes < 1e9 else 0}f}"


def _accuracy(summary: Summary, level: float) -> tuple[str, str]:
    """Give the last accuracy, and when a level was reached."""
    reached, when = summary.first_round_reaching(level), "never"
    if reached is not None:
        (hours,) = summary.hours[summary.evaluated_rounds == reached]
        when = f"{60 * hours:.1f} min" if hours else f"{reached} r"
    return _spread(summary.last_accuracy, summary.last_accuracy_deviation), when


def _loss(summary: Summary) -> str:
    return _spread(summary.loss[-1], summary.last_loss_deviation)


def _spread(mean: float, deviation: float | None) -> str:
    return f"{mean:.4f}" + ("" if deviation is None else f" ± {deviation:.3f}")


def main(argv: Sequence[str] | None = None) -> int:
    """Report on the folder that the command line names; gives the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m simulations report",
        description="Print the table of an experiment anew, and draw its figures.",
    )
    parser.add_argument("root", type=Path, help="an experiment's folder")
    parser.add_argument(
        "--level",
        type=command.real,
        default=_LEVEL,
        help="tell the first round that reaches this accuracy (%(default)s)",
    )
    parser.add_argument(
        "--arrays",
        action="store_true",
        help="also show how many bytes each array takes in a client's message",
    )

    parser.add_argument(
        "--picture",
        type=Path,
        help="also draw accuracy by minutes and by megabytes alone into this PNG file",
    )

    def report() -> None:
        found = parser.parse_args(command.flags(argv))
        write_report(found.root, Console(), found.level, arrays=found.arrays)
        if found.picture is not None:
            write_picture(found.picture, read_summaries(found.root))

    return run_command(report)
