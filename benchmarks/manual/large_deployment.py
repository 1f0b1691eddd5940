"""Round times of a large model on a real SuperLink: `benchmarks.large_rounds`."""

import tempfile
from dataclasses import asdict
from pathlib import Path
from statistics import fmean

from simulations.data.plays import read_shakespeare

from .. import large_rounds
from .results import Benchmark, Figures, Results, Settings, format_table, pair_runs

SETUPS = [
    {"mbit": mbit, "database": database}
    for mbit in (100, None)
    for database in (True, False)
]
ROUNDS = 1, 2, 3, 4


def measure(mbit: float | None, *, database: bool, compressed: bool) -> Figures:
    """Return the figures of each round; their names end in its number."""
    setup = large_rounds.Setup(compressed, mbit, database, rounds=ROUNDS[-1])
    with tempfile.TemporaryDirectory() as folder:
        rounds = large_rounds.measure(setup, Path(folder), read_shakespeare())
    return {
        f"{name}_{number}": value
        for number, found in enumerate(rounds, 1)
        for name, value in asdict(found).items()
    }


def list_by_round(results: Results, figure: str, run: Settings) -> list[float]:
    """Return a figure of each round of one run."""
    return [results.average(f"{figure}_{number}", **run) for number in ROUNDS]


def describe_setup(setup: Settings) -> str:
    """Name the link, and where the SuperLink keeps its state."""
    link = "No limit" if setup["mbit"] is None else f"{setup['mbit']} Mbit/s"
    return f"{link}, {'with a database' if setup['database'] else 'in memory'}"


def _format_figures(results: Results, run: Settings) -> list[str]:
    def join(figure: str, unit: float = 1.0) -> str:
        values = list_by_round(results, figure, run)
        return ", ".join(f"{value / unit:.0f}" for value in values)

    cpu_seconds = fmean(list_by_round(results, "superlink_seconds", run))
    peak_bytes = max(list_by_round(results, "superlink_bytes", run))
    return [
        join("seconds"),
        join("up", 1e6),
        join("down", 1e6),
        f"{cpu_seconds:.0f} s",
        f"{peak_bytes / 1e9:.2f} GB",
    ]


def tabulate(results: Results) -> str:
    """Return one row per run, with the seconds and megabytes of each round."""
    rows = []
    for run in pair_runs(SETUPS):
        labels = ("", "defaults")
        if not run["compressed"]:
            labels = (describe_setup(run), "plain Flower")
        rows.append((*labels, *_format_figures(results, run)))
    headings = (
        *("Setup", "Messages", "Seconds by round", "Uplink MB", "Downlink MB"),
        *("SuperLink CPU time per round", "SuperLink peak RAM"),
    )
    plain, compressed = (
        results.average(f"loss_{ROUNDS[-1]}", compressed=flag) for flag in (False, True)
    )
    return (
        f"{format_table(headings, rows)}\n"
        f"The last training loss is {plain:.3f} with plain Flower, "
        f"and {compressed:.3f} with the defaults.\n"
    )


LARGE_DEPLOYMENT = Benchmark(
    measure, pair_runs(SETUPS), tabulate, needs_idle_machine=True
)
