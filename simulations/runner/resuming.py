"""Resume an experiment: keep completed runs, and continue or restart the others."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

from fl_lowrank.defaults import AUTO

from ..config import Settings
from ..errors import SimulationError
from ..settings.sources import is_source
from ..storage.results import FORM, RunFolder, changed_settings, stored_settings
from .command import check_unused

AnyRun = TypeVar("AnyRun")

#: Key for the number of clients, which is compared but is not in the run config.
NUM_CLIENTS = "num-clients"


@dataclass(frozen=True)
class RequestedRun:
    """A requested run, with its folder and its stopping condition.

    Attributes
    ----------
    folder : Path
        The folder of the run's results.
    settings : Mapping[str, Any]
        The run config, including `NUM_CLIENTS` and the data's hash.
    last : Mapping[str, float]
        Values by key of rounds.jsonl. The run is complete once a round reaches any of
        them.
    """

    folder: Path
    settings: Mapping[str, Any]
    last: Mapping[str, float]

    def is_complete(self) -> bool:
        """Return whether the folder holds the run's last round."""
        return RunFolder(self.folder).reaches(self.last)

    def has_checkpoint(self) -> bool:
        """Return whether the run has a checkpoint to resume from."""
        return Path(self.settings.get("checkpoint", "")).is_file()

    def check_comparable(
        self, found: Path, settings: Mapping[str, Any], compared: Collection[str]
    ) -> None:
        """Check that this run is comparable with an existing run of the experiment.

        `found` and `settings` are the folder and the settings of the existing run. The
        two may differ in the `compared` settings, which appear in the row labels. Any
        other difference raises `SimulationError`.
        """
        if found in self.folder.parents or self.folder in found.parents:
            raise SimulationError(
                f"{found} holds a single run, which cannot share its folder with "
                f"{self.folder}: choose another --name."
            )
        free = set()
        if found == self.folder and self.has_checkpoint():
            free.add("num-rounds")  # it may be trained longer
        if found != self.folder:
            free.add("seed")
            if found.parent != self.folder.parent:
                free.update(compared)
        wanted = self.settings
        other = [
            f"{key} ({settings[key]!r}, now {wanted[key]!r})"
            for key in changed_settings(settings, wanted)
            if key not in free
        ]
        if other:
            raise SimulationError(
                f"{found} holds a run with a different {', '.join(other)}: choose "
                "another --name, or pass the same settings."
            )


def with_stored_form(settings: Settings, root: Path) -> Settings:
    """Give a run the form of the samples that its task has had in an experiment."""
    if settings.samples != AUTO or not is_source(settings.dataset):
        return settings
    row = Path(settings.out).parent
    folders = sorted(path.parent for path in root.rglob("config.json"))
    for folder in sorted(folders, key=lambda folder: folder.parent != row):
        stored = stored_settings(RunFolder(folder).read("config.json") or {})
        task = stored.get("dataset"), stored.get("model")
        if task == (settings.dataset, settings.model):
            return replace(settings, samples=stored[FORM])
    return settings


def runs_to_do(
    runs: Sequence[tuple[AnyRun, RequestedRun]],
    root: Path,
    read: Callable[[Mapping[str, Any]], Mapping[str, Any]],
    compared: Collection[str],
    *,
    resume: bool,
) -> list[AnyRun]:
    """Return the runs to execute: all of them, or with `resume` the incomplete ones.

    Without `resume`, the folder must be empty. The other arguments are those of
    `incomplete`.
    """
    if resume:
        return incomplete(runs, root, read, compared)
    check_unused(root)
    return [run for run, _ in runs]


def incomplete(
    runs: Sequence[tuple[AnyRun, RequestedRun]],
    root: Path,
    read: Callable[[Mapping[str, Any]], Mapping[str, Any]],
    compared: Collection[str],
) -> list[AnyRun]:
    """Return the incomplete runs, and clear the files of those without a checkpoint.

    If `root` holds an incompatible run, `SimulationError` is raised and nothing is
    removed. `read` fills in a stored run config, which may come from a release with
    fewer keys.
    """
    for path in sorted(root.rglob("config.json")):
        settings = _settings_in(RunFolder(path.parent), read)
        for _, asked in runs:
            asked.check_comparable(path.parent, settings, compared)
    left = [(run, asked) for run, asked in runs if not asked.is_complete()]
    for _, asked in left:
        folder = RunFolder(asked.folder)
        # A run with a checkpoint resumes from it, and appends to its files.
        if asked.has_checkpoint():
            folder.clear_error()
        else:
            folder.clear()
    return [run for run, _ in left]


def _settings_in(
    folder: RunFolder, read: Callable[[Mapping[str, Any]], Mapping[str, Any]]
) -> dict[str, Any]:
    config = folder.read("config.json") or {}
    found = stored_settings(config | {"run_config": read(config["run_config"])})
    partition = folder.read("partition.json") or {}
    if "num_clients" in partition:
        found[NUM_CLIENTS] = partition["num_clients"]
    return found
