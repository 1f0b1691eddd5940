"""Resume an experiment: keep completed runs, and continue or restart the others."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

from fl_lowrank.defaults import AUTO
from fl_lowrank.errors import CompressionError
from fl_lowrank.strategies.checkpoint.files import read_checkpoint

from ..common.command import check_unused
from ..config import Settings
from ..errors import SimulationError
from ..experiments import Run
from ..server.server_data import has_task
from ..settings.sources import is_source
from ..storage.results import (
    DISCARDED_WARNING,
    FORM,
    RunFolder,
    changed_settings,
    discarded_samples,
    divides_classes,
    read_configs,
    stored_settings,
)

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
        free, wanted = set(), self.settings
        is_longer = wanted.get("num-rounds", 0) > settings.get("num-rounds", 0)
        if is_longer or (found == self.folder and self.has_checkpoint()):
            free.add("num-rounds")
        if found != self.folder:
            free.add("seed")
            if found.parent != self.folder.parent:
                free.update(compared)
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
    configs = read_configs(root)
    for folder in sorted(configs, key=lambda folder: folder.parent != row):
        if has_task(configs[folder], settings):
            return replace(settings, samples=stored_settings(configs[folder])[FORM])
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
    _check_partitions([asked for _, asked in left], root)
    for _, asked in left:
        folder = RunFolder(asked.folder)
        # A run with a checkpoint resumes from it, and appends to its files.
        if asked.has_checkpoint():
            folder.clear_error()
        else:
            folder.clear()
    return [run for run, _ in left]


def _check_partitions(left: Sequence[RequestedRun], root: Path) -> None:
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


def move_single_run(
    runs: Sequence[RequestedRun],
    root: Path,
    read: Callable[[Mapping[str, Any]], Mapping[str, Any]],
) -> None:
    """Move a single run into its folder in a comparison, if it is one of the `runs`."""
    settings = _settings_in(RunFolder(root), read)
    for asked in runs:
        if set(changed_settings(settings, asked.settings)) <= {"num-rounds"}:
            asked.check_comparable(asked.folder, settings, ())
            _check_partitions(runs, root)
            RunFolder(root).move_to(asked.folder)
            return


def describe_resume(run: Run, title: str) -> Iterator[str]:
    """Say in which round an incomplete run continues, and warn of a new partition."""
    checkpoint, num_done = Path(run.settings.checkpoint), 0
    if checkpoint.is_file():
        try:
            state = read_checkpoint("resume", checkpoint, "book")
        except CompressionError as error:
            raise SimulationError(str(error)) from error
        num_done = state["progress"]["round"]
    total = run.settings.num_rounds
    verb = "continues" if num_done else "starts again"
    yield f"{title} {verb} in round {min(num_done + 1, total)} of {total}."
    if discarded_samples(RunFolder(Path(run.settings.out)).read("config.json") or {}):
        yield f"Warning: {DISCARDED_WARNING}"


def _settings_in(
    folder: RunFolder, read: Callable[[Mapping[str, Any]], Mapping[str, Any]]
) -> dict[str, Any]:
    config = folder.read("config.json") or {}
    found = stored_settings(config | {"run_config": read(config["run_config"])})
    partition = folder.read("partition.json") or {}
    if "num_clients" in partition:
        found[NUM_CLIENTS] = partition["num_clients"]
    return found
