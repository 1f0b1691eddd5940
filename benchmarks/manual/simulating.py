"""Run a row of an experiment of ``fl-lowrank simulate``, with or without Ray."""

import tempfile
from dataclasses import replace
from logging import ERROR
from pathlib import Path
from typing import Any

from fl_lowrank.errors import quiet
from simulations.experiments.experiment import Experiment, Run
from simulations.report.summary import Summary, read_summary
from simulations.runner.flower import run_with_flower
from simulations.runner.gpus import Placement
from simulations.runner.in_process import train_over_loopback
from simulations.runner.local import IMPORT_FOLDER
from simulations.runner.superlink import LocalSuperLink
from simulations.storage.results import RunFolder


def simulate_run(
    experiment: Experiment, setting: str, *, on_ray: bool = False, **changes: Any
) -> Summary:
    """Train one setting of an experiment on the CPU, with changes to its settings."""
    (run,) = (run for run in experiment.runs({}, None) if run.setting == setting)
    with tempfile.TemporaryDirectory() as folder, quiet(ERROR):
        settings = replace(run.settings, out=folder, device="cpu", **changes)
        if on_ray:
            _train_on_ray(replace(run, settings=settings), Path(folder))
        else:
            train_over_loopback(run.num_clients, settings)
        return read_summary(setting, [RunFolder(Path(folder))])


def _train_on_ray(run: Run, folder: Path) -> None:
    """Train with ``flwr run``, on a SuperLink of the run's own."""
    with LocalSuperLink(folder / "superlink.log", import_folder=IMPORT_FOLDER) as link:
        run_with_flower(link, run, folder, lambda entry: None, Placement())
