"""Tables and plots of an experiment, built from its result files only.

``fl-lowrank simulate report runs/NAME`` regenerates them.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from rich.console import Console
from rich.text import Text

from fl_lowrank.compare.paper import table as paper_table
from fl_lowrank.compare.paper.table import FORMATS, format_megabytes
from fl_lowrank.compare.wording import format_count
from fl_lowrank.defaults import AUTO
from fl_lowrank.parsing import command

from ..common.command import run_command
from ..common.console import create_console
from ..errors import SimulationError
from ..storage.results import LIMITED
from .array_report import array_table
from .baseline import SOURCE
from .differences import Difference, find_baseline, name_baseline, subtract_baseline
from .equal_bytes import (
    describe_misses,
    list_missing_rows,
    tabulate_sizes,
    write_sizes_figure,
)
from .figures import write_figure, write_picture, write_traffic
from .frozen import FROZEN_NOTE, measure_frozen_share
from .graph_report import draw, graph_table
from .limits_figure import write_limits_figure
from .notes import notes
from .overhead import estimate_network_ratio
from .paper import list_paper_rows
from .partition_figure import write_partition_figure
from .protocol import describe_protocol
from .rows import LEVEL, Rows, build_graph_error, choose_target, read_rows
from .spreadsheet import list_graph_rows, list_rows, write_csv
from .summary import (
    BALANCED,
    IDENTITY,
    METRIC_NAMES,
    Summary,
    choose_metrics,
    describe_average,
)
from .tables import ResultTable, format_accuracy
from .tradeoff import write_tradeoff
from .unlike_runs import describe_unlike_runs

#: Downlink settings that row labels omit: uncompressed, and the default.
_UNNAMED = IDENTITY, AUTO


def write_report(
    root: Path,
    console: Console,
    level: float = LEVEL,
    *,
    arrays: bool = False,
    picture: Path | None = None,
    baseline: str | None = None,
    metric: str = "",
) -> None:
    """Print the tables of an experiment, and save them and its plots in its folder.

    `level` is the target accuracy: the report shows the first round that reaches it.
    If no setting does, the target follows from the best one.
    `arrays` adds a table of the bytes of each array in a client's message.
    `picture` is a further file, for the overview of `write_picture`.
    `baseline` names the row to which the paired differences refer.
    `metric` replaces the main metric in these differences and in the figures.
    """
    rows = read_rows(root, baseline, metric)
    if rows.has_graph:
        if picture is not None:
            raise build_graph_error(root, "--picture", "curves.png")
        _report_decentralised(root, console, rows.own)
    else:
        _report_federated(root, console, rows, level, arrays=arrays)
    if picture is not None:
        write_picture(picture, rows.own)
    if rows.warning:
        console.print(Text(rows.warning), soft_wrap=True)


def print_table(root: Path, form: str, baseline: str | None, metric: str) -> None:
    """Print the table for a paper, and to standard error what its readers must know."""
    rows = read_rows(root, baseline, metric)
    if rows.has_graph:
        raise build_graph_error(root, "--format", "summary.csv")
    missing = list_missing_rows(root, rows.own[0].own_names)
    paper = replace(
        list_paper_rows(rows.all), notes=[*missing, *_describe_frozen(rows)]
    )
    paper_table.print_table(paper, form, [*_list_notes(root, rows), rows.warning])


def _describe_frozen(rows: Rows) -> Iterator[str]:
    """Keep a paper's readers from taking copies of frozen parameters for a saving."""
    for row in rows.own:
        if row.is_uncompressed and measure_frozen_share(row.config):
            up, down = map(format_megabytes, (row.reference_up, row.reference_down))
            yield (
                f"{row.name} sends the frozen parameters in every round. An app that "
                f"sends them once needs {up} MB of uplink, and {down} MB of downlink "
                "including evaluation."
            )


def _report_decentralised(
    root: Path, console: Console, summaries: Sequence[Summary]
) -> None:
    console.print(graph_table(summaries))
    for note in describe_unlike_runs(summaries):
        console.print(Text(note))
    with _skip_locked_file(console):
        write_csv(root / "summary.csv", list_graph_rows(summaries))
    with _skip_locked_file(console):
        draw(root, summaries)


def _report_federated(
    root: Path, console: Console, found: Rows, level: float, *, arrays: bool
) -> None:
    rows = found.all
    target = choose_target(rows, level)
    tables = _training_table(rows, target), _balanced_table(rows), _limited_table(rows)
    for table in filter(None, (*tables, _paired_table(rows), tabulate_sizes(rows))):
        console.print(table)
        console.print()
    console.print(_communication_table(rows))
    if reference := _reference_table(rows):
        console.print()
        console.print(reference)
    for note in _list_notes(root, found):
        console.print(Text(note))
    for summary in found.own if arrays else ():
        console.print()
        console.print(array_table(summary))
    with _skip_locked_file(console):
        write_csv(root / "summary.csv", list_rows(rows, target))
    _write_figures(root, console, found)
    if protocol := describe_protocol(found.own):
        if len(found.own) > 1:
            console.print(Text(f"\nProtocol: {protocol}"))
        with _skip_locked_file(console):
            (root / "protocol.txt").write_text(f"{protocol}\n", "utf-8", "replace")
    if len(found.own) == 1:
        conclusion = _conclusion(found.own[0], found.stored)
        console.print(f"\n{conclusion}", soft_wrap=True)


def _list_notes(root: Path, rows: Rows) -> Iterator[str]:
    yield from describe_misses(root, rows.own)
    yield from notes(rows.all)
    if any(measure_frozen_share(row.config) for row in rows.own):
        yield FROZEN_NOTE
    if rows.stored:
        yield f"{rows.stored.name}: {SOURCE}"


def _write_figures(root: Path, console: Console, found: Rows) -> None:
    # The figures show uncompressed training as the baseline, whichever row was chosen.
    rows = [replace(row, chosen_as="") for row in found.all]
    with _skip_locked_file(console):
        write_figure(root / "plot.png", rows)
    with _skip_locked_file(console):
        write_traffic(root / "traffic.png", rows)
    with _skip_locked_file(console):
        write_traffic(root / "uplink.png", rows, uplink_only=True)
    with _skip_locked_file(console):
        write_partition_figure(root / "partition.png", found.own)
    with _skip_locked_file(console):
        if paths := write_tradeoff(root, rows):
            names = ", ".join(path.name for path in paths)
            console.print(Text(f"The differences against the uplink's bytes: {names}."))
    with _skip_locked_file(console):
        if write_sizes_figure(root / "equal-bytes.png", rows):
            console.print(Text("The results against the size: equal-bytes.pdf."))
    with _skip_locked_file(console):
        if write_limits_figure(root / "limits.png", rows):
            console.print(Text("The results against the byte limit: limits.png."))


@contextmanager
def _skip_locked_file(console: Console) -> Iterator[None]:
    """Continue if a spreadsheet or PDF viewer locks a file, as on Windows."""
    try:
        yield
    except PermissionError as error:
        name = Path(error.filename).name if error.filename else "A file"
        note = (
            f"{name} is in use or read-only, and was not updated; close the file, and "
            "run fl-lowrank simulate report."
        )
        console.print(Text(note))


def _conclusion(summary: Summary, baseline: Summary | None) -> str:
    """Summarize a run: the final accuracy or loss, and the traffic."""
    reference = f" (plain Flower: {_quality(baseline)})" if baseline else ""
    dense = baseline.bytes_up if baseline else summary.reference_up
    traffic, directions = f"{_short_megabytes(summary.bytes_up)} uplink", ""
    # Plain Flower's downlink is as large as its uplink.
    if summary.bytes_down < dense / 2:
        traffic += f" and {_short_megabytes(summary.bytes_down)} downlink"
        directions = " each"
    if summary.bytes_up < dense:
        traffic += f" (plain Flower: {_short_megabytes(dense)}{directions})"
    rounds = format_count(summary.num_rounds, "round")
    return (
        f"Final test {'loss' if summary.is_text else 'accuracy'}: {_quality(summary)} "
        f"after {rounds}{reference}.\nTraffic: {traffic}."
    )


def _quality(summary: Summary) -> str:
    """Format the final model's metric; the table's mean lags behind in a short run."""
    if summary.is_text:
        return f"{summary.loss[-1]:.2f}"
    text = f"{summary.accuracy[-1]:.1%}"
    if BALANCED in choose_metrics([summary]):
        text += f" (balanced: {summary.read_evaluations(BALANCED)[:, -1].mean():.1%})"
    return text


def _short_megabytes(size_bytes: float) -> str:
    size = size_bytes / 1e6
    if size < 1:
        return f"{format_megabytes(size_bytes)} MB"
    return f"{size:.{0 if size >= 10 else 1}f} MB"


def _training_table(summaries: Sequence[Summary], target: float) -> ResultTable:
    """Tabulate the model quality of each setting, its compression error, and times."""
    is_text = all(summary.is_text for summary in summaries)
    # A target that the initial model meets says nothing about the training.
    shows_target = not is_text and any(
        summary.first_round_reaching(target) != 0 for summary in summaries
    )
    if is_text:
        headers = ["Test loss"]
        caption = f"{_describe_results(summaries, 'loss')} In nats per character."
    else:
        has_clock = any(summary.hours[-1] for summary in summaries)
        unit = "Time" if has_clock else "Rounds"
        counts = sorted({summary.num_averaged for summary in summaries})
        count = " to ".join(dict.fromkeys(map(str, (counts[0], counts[-1]))))
        mean = (
            "Test\naccuracy"
            if count == "1"
            else f"Test accuracy,\nmean of\nlast {count}"
        )
        headers = [mean, "Final\naccuracy"]
        if shows_target:
            headers.append(f"{unit}\nto {target:.0%}\naccuracy")
        caption = _describe_results(summaries, "accuracy")
    caption += "\nnmse: mean squared compression error, relative to the squared norm"
    headers += ["Uplink\nnmse", "Encoding,\ndecoding\n(s)", "Wall\ntime\n(s)"]
    table = ResultTable(headers, f"{caption}.", title="Training")
    for summary in summaries:
        table.add_row(
            _label(summary),
            *((_loss(summary),) if is_text else _accuracy(summary)),
            *([_format_time_to(summary, target)] if shows_target else []),
            "-" if summary.nmse is None else f"{summary.nmse:.3g}",
            f"{summary.codec_seconds:.1f}",
            f"{summary.wall_seconds:.0f}" if summary.wall_seconds else "-",
        )
    return table


def _balanced_table(summaries: Sequence[Summary]) -> ResultTable | None:
    """Tabulate the balanced accuracy, if the test classes differ much in size."""
    if BALANCED not in choose_metrics(summaries):
        return None
    table = ResultTable(
        [METRIC_NAMES[BALANCED], "Constant prediction"],
        f"{_describe_results(summaries, BALANCED)} It averages the classes' recalls.",
        title="Imbalanced test classes",
    )
    for summary in summaries:
        num_classes = sum(count > 0 for count in summary.test_class_counts)
        cells = ["-", format_accuracy(1 / num_classes) if num_classes else "-"]
        if summary.has_metric(BALANCED):
            mean = summary.read_results(BALANCED).mean()
            cells[0] = format_accuracy(mean, summary.compute_deviation(BALANCED))
        table.add_row(_label(summary), *cells)
    return table


def _limited_table(summaries: Sequence[Summary]) -> ResultTable | None:
    """Tabulate the accuracy on the classes that only limited clients hold, if any."""
    rows = [summary for summary in summaries if summary.has_metric(LIMITED)]
    if not any(summary.is_limited for summary in rows):
        return None
    table = ResultTable(
        [METRIC_NAMES[LIMITED]],
        f"{_describe_results(rows, LIMITED)} Only limited clients hold them.",
        title="Byte limits",
    )
    for summary in rows:
        mean = summary.read_results(LIMITED).mean()
        cell = format_accuracy(mean, summary.compute_deviation(LIMITED))
        table.add_row(_label(summary), cell)
    return table


def _paired_table(summaries: Sequence[Summary]) -> ResultTable | None:
    """Tabulate each row's difference to its baseline, if one exists."""
    metrics = choose_metrics(summaries)
    rows = [
        (summary, [subtract_baseline(summary, summaries, key) for key in metrics])
        for summary in summaries
        if find_baseline(summary, summaries) is not summary
    ]
    counts = [len(found[0].by_seed) if found[0] else 0 for _, found in rows]
    if not any(counts):
        return None
    caption = "Mean ± standard error, paired by seed."
    if max(counts) == 1:
        caption = "One seed gives no standard error; add --seeds 3."
    if average := describe_average(summaries, metrics[0]):
        caption += f"\nEach run counts with the {average}."
    if not all(counts):
        caption += "\n-: no baseline has these settings, seeds and rounds."
    unit, digits = ("", 4) if metrics == ["loss"] else ("\n(points)", 2)
    headers = [*(METRIC_NAMES[key] + unit for key in metrics), "Paired seeds"]
    title = f"Difference to {name_baseline(summaries)}"
    table = ResultTable(headers, caption, title=title)
    for (summary, found), count in zip(rows, counts, strict=True):
        cells = (_format_difference(difference, digits) for difference in found)
        table.add_row(_label(summary), *cells, str(count))
    return table


def _format_difference(difference: Difference | None, digits: int) -> str:
    if difference is None:
        return "-"
    mean, error = f"{difference.mean:+z.{digits}f}", difference.standard_error
    return mean if error is None else f"{mean} ± {error:.{digits}f}"


def _describe_results(summaries: Sequence[Summary], metric: str) -> str:
    """Say what the cells of a metric hold."""
    text = describe_average(summaries, metric) or "the last evaluation"
    if any(len(summary.runs) > 1 for summary in summaries):
        text += ", ± standard deviation over seeds"
    return f"{METRIC_NAMES[metric]}: {text}."


def _reference_table(summaries: Sequence[Summary]) -> ResultTable | None:
    """Tabulate what the ratios refer to, if the model has frozen parameters."""
    if not any(measure_frozen_share(row.config) for row in summaries):
        return None
    table = ResultTable(
        ["Uplink\n(MB)", "Downlink, with\nevaluation (MB)"],
        title="Reference of the ratios: an ordinary app without compression",
    )
    for row in summaries:
        sizes = row.reference_up, row.reference_down
        table.add_row(_label(row), *map(format_megabytes, sizes))
    return table


def _communication_table(summaries: Sequence[Summary]) -> ResultTable:
    """Tabulate the traffic and the compression ratios of each setting."""
    table = ResultTable(
        [
            *("Uplink\n(MB)", "Downlink\n(MB)", "Eval.\n(MB)"),
            *("Uplink\nratio", "Downlink\nratio", "Total\nratio"),
            "Total\nwith\noverhead",
        ],
        "MB: sum over all clients and rounds, without Flower's overhead.\n"
        "Eval.: the clients' evaluation, in both directions.\n"
        "Ratio: compression ratio, uncompressed size / bytes sent.\n"
        "With overhead: estimated total ratio on the network, against plain Flower.\n"
        "Both sides include Flower's overhead, which fl-lowrank also reduces.",
        title="Communication",
    )
    for summary in summaries:
        sizes = summary.bytes_up, summary.bytes_down, summary.bytes_evaluate
        ratios = [summary.uplink_ratio, summary.downlink_ratio, summary.total_ratio]
        ratios.append(estimate_network_ratio(summary))
        table.add_row(
            _label(summary),
            *map(format_megabytes, sizes),
            *map(_format_ratio, ratios),
        )
    return table


def _format_ratio(ratio: float) -> str:
    return f"{ratio:.{1 if ratio >= 0.1 else 3}f}x" if ratio else "-"


def _label(summary: Summary) -> str:
    """Return the setting's name, with the downlink spec if it is a custom one."""
    downlink = summary.settings.get("downlink", AUTO)
    is_implied = (
        downlink in _UNNAMED
        or "downlink" in summary.facets.sweep
        or downlink == summary.facets.method
    )
    return summary.name if is_implied else f"{summary.name}\ndownlink {downlink}"


def _accuracy(summary: Summary) -> tuple[str, str]:
    """Format the mean and the final accuracy."""
    mean = format_accuracy(summary.last_accuracy, summary.last_accuracy_deviation)
    return mean, format_accuracy(summary.accuracy[-1])


def _format_time_to(summary: Summary, level: float) -> str:
    """Format when `level` was first reached, unless the initial model reaches it."""
    reached = summary.first_round_reaching(level)
    if reached is None:
        return "never"
    if reached == 0:
        return "-"
    minutes = summary.count_minutes_to(level)
    return f"{minutes:.1f} min" if minutes else str(reached)


def _loss(summary: Summary) -> str:
    mean, deviation = summary.loss[-1], summary.last_loss_deviation
    return f"{mean:.4f}" + ("" if deviation is None else f" ± {deviation:.3f}")


def main(argv: Sequence[str] | None = None) -> int:
    """Report on the folder named on the command line, and return the exit code."""
    parser = command.Parser(
        prog="fl-lowrank simulate report",
        description="Print the tables of an experiment and redraw its plots, from its "
        "result files. A file labels.json in the folder renames rows, as in "
        '{"default": "Ours"}.',
    )
    parser.add_argument(
        "root", type=Path, help="results folder of an experiment, e.g. runs/NAME"
    )
    parser.add_argument(
        "--level",
        type=command.parse_float,
        default=LEVEL,
        help="target accuracy, from 0 to 1, such as 0.85 for 85%%: the table shows the "
        "first round that reaches it; if no run does, a lower one is used (default: "
        "%(default)s)",
    )
    parser.add_argument(
        "--arrays",
        action="store_true",
        help="also show how many bytes each array takes in a client's message",
    )
    parser.add_argument(
        "--baseline",
        metavar="ROW",
        help="the row to which the paired differences refer (default: identity()); a "
        "method of --uplink-bytes, such as topk(fraction=?), is compared at each size",
    )
    parser.add_argument(
        "--metric",
        default="",
        metavar="NAME",
        help="the metric of the differences, the figures and --format: "
        f"{', '.join(METRIC_NAMES)} (default: chosen by the task)",
    )
    parser.add_argument(
        "--format",
        type=command.one_of(tuple(FORMATS)),
        choices=tuple(FORMATS),
        help="print only one table for a paper, and change no file",
    )
    parser.add_argument(
        "--picture",
        type=Path,
        help="also plot accuracy against time and traffic into this PNG or PDF file",
    )

    def report() -> None:
        found = parser.parse_args(command.normalize_flags(argv))
        if found.format:
            if found.arrays or found.picture:
                raise SimulationError(
                    "--format prints one table; omit --arrays and --picture."
                )
            print_table(found.root, found.format, found.baseline, found.metric)
            return
        write_report(
            found.root,
            create_console(),
            found.level,
            arrays=found.arrays,
            picture=found.picture,
            baseline=found.baseline,
            metric=found.metric,
        )

    return run_command(report)
