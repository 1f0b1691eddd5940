"""Run the project's Flower app in this process, for the reproductions."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from logging import ERROR
from pathlib import Path
from typing import Any

from fl_lowrank.errors import quiet

from ..config import Settings, default_run_config
from ..report.figures import write_figure
from ..report.summary import read_summaries
from ..storage.results import RunFolder, folder_name
from .measured import Figures
from .study import Setting

#: Subfolder of the results folder that holds the files of the runs.
RUNS = "runs"
_NUM_SEEDS = 3
#: The papers compress only the uplink, unless a study overrides this.
_UNCOMPRESSED_DOWNLINK = {"downlink": "identity()"}


def plan_training(
    how: Callable[..., Figures], num_clients: int, changes: Mapping[str, Any]
) -> Setting:
    """Return the setting that calls `how`, which is `train` or `train_shorter`."""
    return Setting(partial(how, num_clients, changes), changes["dataset"])


def train(
    num_clients: int,
    changes: Mapping[str, Any],
    folder: Path,
    num_seeds: int = _NUM_SEEDS,
) -> Figures:
    """Run federated training once per seed; runs that the folder holds are reused.

    `changes` overrides the default run config. The results, per seed, are "accuracy"
    (in percent, as in the report), "final" (the accuracy of the
    final model), and the megabytes "up" and "down".
    """
    for seed in range(num_seeds):
        own = {"seed": seed, "out": str((folder / f"seed-{seed}").resolve())}
        _train(
            num_clients,
            {**default_run_config(), **_UNCOMPRESSED_DOWNLINK, **changes, **own},
        )
    (summary,) = read_summaries(folder)
    by_seed = [replace(summary, runs=(rounds,)) for rounds in summary.runs]
    return {
        "accuracy": [100 * one.last_accuracy for one in by_seed],
        "final": [100 * float(one.accuracy[-1]) for one in by_seed],
        "up": [one.bytes_up / 1e6 for one in by_seed],
        "down": [one.bytes_down / 1e6 for one in by_seed],
    }


def train_shorter(
    num_clients: int, changes: Mapping[str, Any], folder: Path
) -> Figures:
    """Train with one seed and an annealed learning rate, and evaluate at the end.

    Both accuracies are that of the final model. In so short a run, one evaluation takes
    as long as several rounds.
    """
    ending = {"lr-end-factor": 0.01, "evaluate-every": changes["num-rounds"]}
    found = train(num_clients, {**changes, **ending}, folder, num_seeds=1)
    return {**found, "accuracy": found["final"]}


def _train(num_clients: int, run_config: Mapping[str, Any]) -> None:
    # Flower takes seconds to import, and listing the claims does not need it.
    from ..runner.in_process import train_over_loopback

    settings = Settings.from_run_config(run_config)
    if reset_if_incomplete(RunFolder(Path(settings.out)), settings.num_rounds):
        with quiet(ERROR):
            train_over_loopback(num_clients, settings)


def reset_if_incomplete(run: RunFolder, num_rounds: int) -> bool:
    """Return whether a run is incomplete, and if so remove its partial files."""
    if run.reaches({"round": num_rounds}):
        return False
    run.clear()
    return True


def plot_runs(names: Mapping[str, str], study: Path, path: Path) -> None:
    """Plot accuracy against rounds and against traffic.

    `names` maps each setting to its label. If the folders of the runs are missing, the
    existing plot is kept.
    """
    summaries = [
        replace(summary, name=shown)
        for setting, shown in names.items()
        for summary in read_summaries(study / folder_name(setting))
    ]
    if summaries:
        write_figure(path, summaries)
