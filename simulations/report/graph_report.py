"""The table and the plots of decentralised runs."""

from collections.abc import Sequence
from pathlib import Path

from .summary import Summary
from .tables import ResultTable

MEASURED = (
    *("accuracy", "accuracy_deviation", "accuracy_of_mean", "consensus_distance"),
    *("bytes", "bytes_per_edge", "bytes_uncompressed", "seconds"),
)


def graph_table(summaries: Sequence[Summary]) -> ResultTable:
    """Tabulate accuracy, consensus distance and traffic at the last evaluation."""
    table = ResultTable(
        [
            *("Client\naccuracy (%)", "Averaged\nmodel (%)", "Consensus\ndistance"),
            *("MB per\nedge", "Ratio", "Time\n(s)"),
        ],
        "Client accuracy: mean ± standard deviation over the clients.\n"
        "Averaged model: test accuracy of the average of the clients' models.\n"
        "Consensus distance: RMS distance to that average, relative to its norm.\n"
        "MB per edge: both directions. Ratio: uncompressed size / bytes sent.",
    )
    for summary in summaries:
        last = {key: summary.column(key)[-1] for key in MEASURED}
        ratio = last["bytes_uncompressed"] / max(last["bytes"], 1)
        table.add_row(
            summary.name,
            f"{100 * last['accuracy']:.2f}±{100 * last['accuracy_deviation']:.2f}",
            f"{100 * last['accuracy_of_mean']:.2f}",
            f"{last['consensus_distance']:.1e}",
            f"{last['bytes_per_edge'] / 1e6:.2f}",
            f"{ratio:.1f}x" if last["bytes"] else "-",
            f"{last['seconds']:.0f}",
        )
    return table


def draw(root: Path, summaries: Sequence[Summary]) -> None:
    """Plot the curves of all settings, and draw each distinct graph once."""
    from .graph_figures import write_curves, write_graph

    graphs = {
        (str(summary.graph["edges"]), str(summary.graph["weights"])): summary
        for summary in reversed(summaries)
        if summary.graph["edges"]
    }
    for summary in graphs.values():
        write_graph(root / f"graph-{summary.label}.png", summary)
    write_curves(root / "curves.png", summaries)
