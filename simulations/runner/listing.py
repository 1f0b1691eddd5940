"""List the runs of a request, and select those that a command names."""

from collections.abc import Mapping, Sequence
from contextlib import chdir
from dataclasses import dataclass, replace
from typing import Any

from fl_lowrank.compare.paper.facets import Facets

from ..errors import SimulationError, choose
from ..experiments import Experiment, Run
from ..experiments.experiment import ADAM_CHOICES
from ..experiments.labels import RowLabels
from ..storage.results import read_configs
from .earlier_defaults import apply_earlier_defaults
from .parsing import Command
from .request import Request, join_lists
from .resuming import with_stored_rates

#: A stored request may differ from its runs in these settings, and must still resume.
_CHECKED_IF_GIVEN = frozenset({"num-rounds", "evict"})


@dataclass(frozen=True)
class Listing:
    """The runs of a command, and of the folder's request.

    Attributes
    ----------
    runs : list of Run
        The runs that the command names.
    all_runs : list of Run
        These runs, and those that only earlier commands on the folder have named.
    available_runs : list of Run
        The runs of all rows, even of those that ``--only`` leaves out.
    request : Request
        The request to store.
    labels : RowLabels
        The labels of the rows.
    compared : frozenset of str
        The keys in which the rows differ.
    unchecked : frozenset of str
        The settings that are not compared with existing runs.
    note : str
        Printed below the report.
    """

    runs: list[Run]
    all_runs: list[Run]
    available_runs: list[Run]
    request: Request
    labels: RowLabels
    compared: frozenset[str]
    unchecked: frozenset[str]
    note: str


def list_runs(
    request: Request,
    given: Mapping[str, list[Any]],
    command: Command,
    num_owners: int | None = None,
) -> Listing:
    """List the runs of a request, of which the `given` settings select some.

    `num_owners` is the number of clients, unless the request has one.
    """
    experiment, available = _expand_request(request, given, command, num_owners)
    row_labels = RowLabels(available, command.root)
    labels = row_labels.read()
    only = _match_rows(command.found.only, available, labels)
    if request.only or not request.num_runs:  # otherwise all rows were requested
        request = replace(request, only=join_lists(request.only, only))
    all_runs = [run for run in available if _is_among(run, request.only)]
    runs = [
        run
        for run in all_runs
        if _is_among(run, only) and _has_values(run, experiment, given)
    ]
    if not runs:
        raise SimulationError(
            f"--only: no row has the given settings; choose from {'; '.join(labels)}."
        )
    unchecked = _CHECKED_IF_GIVEN.difference(given) if request.num_runs else frozenset()
    return Listing(
        runs=[replace(run, facets=labels[run.setting]) for run in runs],
        all_runs=[replace(run, facets=labels[run.setting]) for run in all_runs],
        available_runs=available,
        request=replace(request, num_runs=len(all_runs)),
        labels=row_labels,
        compared=experiment.compared,
        unchecked=unchecked,
        note=experiment.select_note(runs),
    )


def _expand_request(
    request: Request,
    given: Mapping[str, list[Any]],
    command: Command,
    num_owners: int | None,
) -> tuple[Experiment, list[Run]]:
    """Return the experiment and its runs, with the defaults that the folder has had."""
    experiment, overrides = request.build_experiment()
    if command.found.resume:
        configs = list(read_configs(command.root).values())
        experiment, overrides = apply_earlier_defaults(experiment, overrides, configs)
    num_clients = num_owners if request.num_clients is None else request.num_clients
    with chdir(request.start_folder):
        runs = experiment.runs(overrides, num_clients)
    if command.found.resume:
        rates = sorted(experiment.compared & (ADAM_CHOICES.keys() - given.keys()))
        runs = list(with_stored_rates(runs, command.root, rates))
    return experiment, runs


def _match_rows(
    names: Sequence[str], runs: Sequence[Run], labels: Mapping[str, Facets]
) -> list[str]:
    """Return the rows that --only names, by their labels or the first part of those."""
    rows: dict[str, str] = {}
    for run in runs:
        shown = labels[run.setting]
        rows |= {shown.label: run.setting, shown.parts[0]: run.facets.parts[0]}
    return [x if x in labels else choose(rows, x, "--only row") for x in names]


def _is_among(run: Run, rows: Sequence[str]) -> bool:
    return not rows or run.setting in rows or run.facets.parts[0] in rows


def _has_values(
    run: Run, experiment: Experiment, given: Mapping[str, list[Any]]
) -> bool:
    """Return whether the seed and the compared values of a run are among the given."""
    own = {"seed": run.settings.seed, **experiment.options.get(run.setting, {})}
    return all(value in given[key] for key, value in own.items() if key in given)
