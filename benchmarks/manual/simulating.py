"""The runs of ``fl-lowrank simulate families``, without Ray."""

from __future__ import annotations

import tempfile
from dataclasses import replace
from logging import ERROR
from pathlib import Path
from typing import Any

from fl_lowrank.defaults import AUTO
from fl_lowrank.errors import quiet
from simulations.experiments.experiment import Experiment
from simulations.experiments.families import FAMILIES
from simulations.report.summary import Summary, read_summary
from simulations.runner.in_process import train_over_loopback
from simulations.storage.results import RunFolder

from .policy import Setup
from .results import TIMES, Benchmark, Figures, Results, format_table


def simulate_run(experiment: Experiment, setting: str, **changes: Any) -> Summary:
    """Train one setting of an experiment on the CPU, with changes to its settings."""
    (run,) = (run for run in experiment.runs({}, None) if run.setting == setting)
    with tempfile.TemporaryDirectory() as folder, quiet(ERROR):
        settings = replace(run.settings, out=folder, device="cpu", **changes)
        train_over_loopback(run.num_clients, settings)
        return read_summary(setting, [RunFolder(Path(folder))])


def measure(setting: str, uplink: str) -> Figures:
    """Return a run's accuracy and compression ratios."""
    summary = simulate_run(FAMILIES, setting, uplink=uplink)
    return {
        "accuracy": 100.0 * summary.last_accuracy,
        "uplink_ratio": summary.uplink_ratio,
        "total_ratio": summary.total_ratio,
    }


def describe(setting: str, uplink: str) -> Setup:
    """Return the setup of a run."""
    return Setup({"uplink": uplink}, has_absences=True)


def _format_row(results: Results, setting: str) -> list[str]:
    accuracy, *ratios = (
        results.average(figure, setting=setting)
        for figure in ("accuracy", "uplink_ratio", "total_ratio")
    )
    return [setting, f"{accuracy:.1f}%", *(f"{x:.0f}{TIMES}" for x in ratios)]


def tabulate(results: Results) -> str:
    """Return one row per uplink."""
    return format_table(
        ("Uplink", "Accuracy on Fashion-MNIST", "Uplink ratio", "Total ratio"),
        (_format_row(results, setting) for setting in FAMILIES.settings),
    )


SIMULATED_FAMILIES = Benchmark(
    measure,
    [
        {"setting": setting, "uplink": changes.get("uplink", AUTO)}
        for setting, changes in FAMILIES.settings.items()
    ],
    tabulate,
    describe=describe,
)
