"""Run a row of an experiment of ``fl-lowrank simulate``, without Ray."""

from __future__ import annotations

import tempfile
from dataclasses import replace
from logging import ERROR
from pathlib import Path
from typing import Any

from fl_lowrank.errors import quiet
from simulations.experiments.experiment import Experiment
from simulations.report.summary import Summary, read_summary
from simulations.runner.in_process import train_over_loopback
from simulations.storage.results import RunFolder


def simulate_run(experiment: Experiment, setting: str, **changes: Any) -> Summary:
    """Train one setting of an experiment on the CPU, with changes to its settings."""
    (run,) = (run for run in experiment.runs({}, None) if run.setting == setting)
    with tempfile.TemporaryDirectory() as folder, quiet(ERROR):
        settings = replace(run.settings, out=folder, device="cpu", **changes)
        train_over_loopback(run.num_clients, settings)
        return read_summary(setting, [RunFolder(Path(folder))])
