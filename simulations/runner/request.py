"""``request.json``: all that the commands on a result folder have asked for."""

from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from ..errors import SimulationError
from ..experiments import EXPERIMENTS, Experiment
from ..storage.results import RunFolder

_FILE = "request.json"


@dataclass(frozen=True)
class Request:
    """What a resume needs besides the folder's name.

    Attributes
    ----------
    experiment : str
        The experiment's name.
    start_folder : str
        The folder at which relative paths start.
    settings : dict
        The values that were given for each run config key; ``seed`` has all seeds.
    only : list of str
        The rows of ``--only``; empty for all rows.
    imports : list of str
        The modules and files of ``--import``.
    flags : dict
        The flags that say where the runs execute, such as ``engine``.
    num_clients : int, optional
        The value of ``--num-clients``.
    num_runs : int
        The number of runs that all this amounts to.
    """

    experiment: str
    start_folder: str
    settings: dict[str, list[Any]] = field(default_factory=dict)
    only: list[str] = field(default_factory=list)
    imports: list[str] = field(default_factory=list)
    flags: dict[str, Any] = field(default_factory=dict)
    num_clients: int | None = None
    num_runs: int = 0

    @classmethod
    def read(cls, root: Path) -> Request | None:
        """Read a folder's request; releases before 0.17 stored none."""
        try:
            stored = RunFolder(root).read(_FILE)
            return None if stored is None else cls(**stored)
        except (TypeError, ValueError) as error:
            raise SimulationError(
                f"{root / _FILE} cannot be read ({error}); choose another --name, or "
                "delete that file and repeat the flags with which the run began."
            ) from error

    def write(self, root: Path) -> None:
        """Store the request, except an eviction, which must not be repeated."""
        settings = {key: x for key, x in self.settings.items() if key != "evict"}
        RunFolder(root).write(_FILE, asdict(replace(self, settings=settings)))

    def merge_settings(
        self, given: dict[str, list[Any]], row_keys: Collection[str]
    ) -> dict[str, list[Any]]:
        """Return the stored settings with those of a further command.

        A new value adds runs if its key is compared, or is one of the `row_keys`.
        Otherwise it replaces the stored value, and the existing runs may refuse that.
        """
        merged = dict(self.settings)
        for key, values in given.items():
            stored = merged.get(key, [])
            adds_runs = len(stored) > 1 or key in row_keys
            merged[key] = join_lists(stored, values) if adds_runs else values
        return merged

    def build_experiment(self) -> tuple[Experiment, dict[str, Any]]:
        """Return the experiment with all rows and seeds, and the shared values."""
        settings = dict(self.settings)
        seeds = tuple(settings.pop("seed"))
        experiment = replace(EXPERIMENTS[self.experiment], seeds=seeds)
        if experiment.takes_uplinks:
            experiment = experiment.with_uplinks(settings.pop("uplink", ()))
        options = {key: values for key, values in settings.items() if len(values) > 1}
        shared = {key: x[0] for key, x in settings.items() if len(x) == 1}
        if options:
            experiment = experiment.comparing(options, shared.get("preset", "default"))
        return experiment, shared


def join_lists(first: Sequence[Any], second: Sequence[Any]) -> list[Any]:
    """Return the distinct values of two lists, in their order."""
    return list(dict.fromkeys([*first, *second]))
