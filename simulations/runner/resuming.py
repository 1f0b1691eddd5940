"""Compare requested runs with those that a result folder already holds."""

import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from fl_lowrank.defaults import AUTO
from fl_lowrank.errors import CompressionError
from fl_lowrank.strategies.checkpoint.files import read_checkpoint

from ..config import SOURCE_KEYS, Settings
from ..errors import SimulationError
from ..experiments import Run
from ..server.server_data import has_task
from ..settings.sources import find_file, is_source
from ..storage.results import (
    CHECKPOINT_FILE,
    DISCARDED_WARNING,
    FORM,
    RunFolder,
    changed_settings,
    discarded_samples,
    divides_classes,
    read_configs,
    stored_settings,
)

#: Key for the number of clients, which is compared but is not in the run config.
NUM_CLIENTS = "num-clients"
#: The settings that end a run, with a server and on a graph.
_LENGTH_KEYS = ("num-rounds", "epochs", "max-steps")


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
    origin : Path, optional
        The folder from which the files of a single run will move to `folder`.
    """

    folder: Path
    settings: Mapping[str, Any]
    last: Mapping[str, float]
    origin: Path | None = None

    @property
    def current_folder(self) -> Path:
        """The folder that has the run's rounds before a plan is applied."""
        if self.origin is None or RunFolder(self.folder).read_rounds():
            return self.folder
        return self.origin

    def is_complete(self) -> bool:
        """Return whether the folder holds the run's last round.

        The rounds of a longer, unfinished run count only if that run has a checkpoint.
        """
        folder = RunFolder(self.current_folder)
        if folder.is_unfinished() and self.find_checkpoint() is None:
            return False
        return folder.reaches(self.last)

    def find_checkpoint(self) -> Path | None:
        """Return the checkpoint to resume from, if the run has one."""
        paths = [Path(self.settings.get("checkpoint", ""))]
        if self.origin is not None:
            paths.append(self.origin / CHECKPOINT_FILE)
        return next((path for path in paths if path.is_file()), None)

    def list_changes(self, settings: Mapping[str, Any]) -> list[str]:
        """List the keys in which the settings of an existing run differ."""
        moved = {
            key: self.settings[key]
            for key in SOURCE_KEYS
            if _has_moved(settings.get(key, ""), self.settings.get(key, ""))
        }
        return changed_settings({**settings, **moved}, self.settings)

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
        free, wanted = set(), self.settings
        is_longer = wanted.get("num-rounds", 0) > settings.get("num-rounds", 0)
        if is_longer or (found == self.folder and self.find_checkpoint()):
            free.add("num-rounds")
        if found != self.folder:
            free.add("seed")
            if found.parent != self.folder.parent:
                free.update(compared)
        other = [
            f"{key} ({settings[key]!r}, now {wanted[key]!r})"
            for key in self.list_changes(settings)
            if key not in free
        ]
        if other:
            raise SimulationError(
                f"{found} holds a run with a different {', '.join(other)}: choose "
                "another --name, or pass the same settings."
            )


def _has_moved(before: str, now: str) -> bool:
    """Return whether a source's file is gone, and another folder has its name now."""
    if before == now or os.path.basename(before) != os.path.basename(now):
        return False
    path = find_file(before)
    return path is not None and not os.path.exists(path)


def with_stored_rates(
    runs: Sequence[Run], root: Path, rates: Collection[str]
) -> Iterator[Run]:
    """Give the runs of each existing row the `rates` with which that row began."""
    rows = {path.parent: x["run_config"] for path, x in read_configs(root).items()}
    for run in runs:
        stored = rows.get(root / run.row_folder, {})
        config = run.settings.to_run_config()
        kept = {x: stored[x] for x in rates if x in stored and stored[x] != config[x]}
        notes = {rate: x for rate, x in run.rate_notes.items() if rate not in kept}
        for rate, value in kept.items():
            notes[rate] = f"The row {run.setting} keeps its --{rate} {value:g}."
        settings = Settings.from_run_config(config | kept) if kept else run.settings
        yield replace(run, settings=settings, rate_notes=notes)


def with_stored_form(settings: Settings, root: Path) -> Settings:
    """Give a run the form of the samples that its task has had in an experiment."""
    if settings.samples != AUTO or not is_source(settings.dataset):
        return settings
    row = Path(settings.out).parent
    configs = read_configs(root)
    for folder in sorted(configs, key=lambda folder: folder.parent != row):
        if has_task(configs[folder], settings):
            return replace(settings, samples=stored_settings(configs[folder])[FORM])
    return settings


def check_partitions(left: Sequence[RequestedRun], root: Path) -> None:
    """Refuse to mix today's pathological partition with the one before release 0.17."""
    if not any(divides_classes(x.settings) and x.folder != root for x in left):
        return
    for folder, config in read_configs(root).items():
        if any(map(discarded_samples, [config, *config.get("earlier", ())])):
            raise SimulationError(
                f"{folder} holds a run from before release 0.17, whose partition "
                "'pathological' left samples unused, and cannot be compared with new "
                "runs: choose another --name."
            )


def describe_resume(run: RequestedRun, title: str) -> Iterator[str]:
    """Say in which round a begun run continues, and warn of a new partition."""
    config = RunFolder(run.current_folder).read_config()
    if config is None:
        return
    checkpoint, num_done = run.find_checkpoint(), 0
    if checkpoint is not None:
        try:
            state = read_checkpoint("resume", checkpoint, "book")
        except CompressionError as error:
            raise SimulationError(
                f"{error}; to start the run again, remove that file."
            ) from error
        num_done = state["progress"]["round"]
    total = run.last["round"]
    verb = "continues" if num_done else "starts again"
    yield f"{title} {verb} in round {min(num_done + 1, total)} of {total}."
    if discarded_samples(config):
        yield f"Warning: {DISCARDED_WARNING}"


def read_existing_runs(
    root: Path, complete: Callable[[Mapping[str, Any]], Mapping[str, Any]]
) -> dict[Path, dict[str, Any]]:
    """Return the settings of each run below a folder, by the run's folder.

    `complete` fills in a run config, which may come from a release with fewer keys.
    An unfinished run is only as long as the rounds from which it can continue, and has
    no length without a checkpoint.
    """
    runs = {}
    for folder, config in read_configs(root).items():
        run_config = complete(config["run_config"])
        runs[folder] = stored_settings(config | {"run_config": run_config})
        if RunFolder(folder).is_unfinished():
            runs[folder] = _with_saved_length(runs[folder], folder)
        partition = RunFolder(folder).read("partition.json") or {}
        if "num_clients" in partition:
            runs[folder][NUM_CLIENTS] = partition["num_clients"]
    return runs


def _with_saved_length(settings: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Replace the length that an unfinished run was to have by its saved rounds."""
    saved = {key: x for key, x in settings.items() if key not in _LENGTH_KEYS}
    checkpoints = folder / CHECKPOINT_FILE, Path(settings.get("checkpoint", ""))
    if any(path.is_file() for path in checkpoints):
        saved["num-rounds"] = RunFolder(folder).count_rounds()
    return saved
