"""Turn the command line, and the request of a resumed folder, into runs."""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import chdir
from dataclasses import dataclass, replace
from logging import CRITICAL
from pathlib import Path
from typing import Any

from fl_lowrank.compressors import plugins
from fl_lowrank.defaults import AUTO
from fl_lowrank.errors import CompressionError, quiet
from fl_lowrank.parsing import command
from fl_lowrank.parsing.values import parse_path
from fl_lowrank.runtime.user_modules import extend_import_path

from ..common.command import output_folder
from ..config import SOURCE_KEYS
from ..data import LOCAL, NATURAL, load_unconverted
from ..data.partition import count_usable_owners
from ..errors import SimulationError, choose
from ..experiments import EXPERIMENTS, Experiment, Run
from ..experiments.experiment import ADAM_CHOICES
from ..experiments.labels import complete_labels, split_label
from ..server.strategy import build_strategy
from ..settings.sources import (
    describe_error,
    is_source,
    make_absolute,
    share_start_folder,
)
from ..storage.results import read_configs
from .cluster import check_cluster
from .earlier_defaults import apply_earlier_defaults
from .exporting import Export
from .flags import build_parser, match_experiment, read_num_clients, read_settings
from .gpus import Placement, check_share, place_clients
from .local import count_cores
from .outside import check_checkpoint, describe_places
from .request import Request, join_lists
from .resuming import with_stored_rates

#: The flags that a resume takes from the stored request, unless they are given again.
_STORED_FLAGS = ("engine", "num_jobs", "num_gpus_per_client", "ray_address")
#: A stored request may differ from its runs in these settings, and must still resume.
_CHECKED_IF_GIVEN = frozenset({"num-rounds", "evict"})
_MAX_SEEDS = 1000


@dataclass(frozen=True)
class Arguments:
    """The requested runs, the keys in which they differ, and each device's GPUs.

    `all_runs` also has the runs that only earlier commands on the folder have named.
    The `unchecked` settings are not compared with existing runs. `words` are the
    arguments of the command.
    """

    runs: list[Run]
    compared: frozenset[str]
    root: Path
    engine: str
    num_jobs: int
    placements: Mapping[str, Placement]
    ray_address: str
    resume: bool
    request: Request
    all_runs: list[Run]
    unchecked: frozenset[str]
    words: Sequence[str]
    note: str = ""  # printed below the report


def read_arguments(argv: Sequence[str] | None = None) -> Arguments | Export:
    """Read the command line, which asks for runs or, with --write-app, for an app."""
    return _read_command(command.normalize_flags(argv), {}, print)


def reread_arguments(arguments: Arguments) -> Arguments:
    """Read the folder's request again, which another command may have extended."""
    if not arguments.resume:
        return arguments
    current = _read_command(arguments.words, arguments.placements, lambda _: None)
    assert isinstance(current, Arguments)  # --write-app refuses --resume
    return current


def _read_command(
    words: Sequence[str],
    placements: Mapping[str, Placement],
    announce: Callable[[str], None],
) -> Arguments | Export:
    """Combine a command with the stored request; known `placements` are reused."""
    parser = build_parser()
    defaults = {flag: parser.get_default(flag) for flag in _STORED_FLAGS}
    found = parser.parse_args(words)
    root = output_folder(found, match_experiment(found.experiment))
    stored = Request.read(root) if found.resume else None
    names_cluster = bool(found.ray_address)
    if stored is not None:
        known = {flag: x for flag, x in stored.flags.items() if flag in _STORED_FLAGS}
        parser.set_defaults(experiment=stored.experiment, **known)
        found = parser.parse_args(words)
    name = match_experiment(found.experiment)
    if stored is None or stored.experiment != name:
        stored = Request(name, os.getcwd())
    elif not os.path.isdir(stored.start_folder):
        stored = replace(stored, start_folder=os.getcwd())
    for line in describe_places(stored, "" if names_cluster else found.ray_address):
        announce(line)
    flags = {k: x for k in defaults if (x := getattr(found, k)) != defaults[k]}
    request, given = _extend_request(replace(stored, flags=flags), found)
    if "checkpoint" not in given:
        for line in check_checkpoint(stored, root, words):
            announce(line)
    with share_start_folder(request.start_folder):
        return _list_runs(request, given, found, root, words, placements)


def _extend_request(
    stored: Request, found: argparse.Namespace
) -> tuple[Request, dict[str, list[Any]]]:
    """Add a command to a request; also return the settings of the command alone."""
    is_elsewhere = stored.start_folder != os.getcwd()
    added = [make_absolute(x) if is_elsewhere else x for x in getattr(found, "import")]
    imports = join_lists(stored.imports, added)
    for module in imports:
        _import(module, stored.start_folder)
    given = read_settings(found)
    if is_elsewhere:
        given |= {k: [*map(make_absolute, given[k])] for k in SOURCE_KEYS if k in given}
    if found.seeds is not None:
        first = given.get("seed", stored.settings.get("seed", [0]))[0]
        given["seed"] = _seeds(first, found.seeds)
    experiment = EXPERIMENTS[stored.experiment]
    row_keys = {"seed"} if stored.num_runs > 1 else set()
    if experiment.takes_uplinks:
        row_keys.add("uplink")
        if stored.only and not found.only:
            only = join_lists(stored.only, given.get("uplink", ()))
            stored = replace(stored, only=only)
    elif stored.num_runs > 1 and _is_named_by_uplink(stored) and "uplink" in given:
        row_keys.add("uplink")
        stored = replace(stored, settings={"uplink": [AUTO]} | stored.settings)
    settings = {"seed": list(experiment.seeds)} | stored.merge_settings(given, row_keys)
    num_clients = read_num_clients(found)
    if num_clients is None:
        num_clients = stored.num_clients
    request = replace(
        stored, settings=settings, imports=imports, num_clients=num_clients
    )
    return request, given


def _is_named_by_uplink(request: Request) -> bool:
    """Return whether a request has only one row, to which an uplink adds another."""
    return list(_build_experiment(request)[0].settings) == [""]


def _build_experiment(request: Request) -> tuple[Experiment, dict[str, Any]]:
    """Return the experiment with all rows and seeds, and the settings of all rows."""
    settings = dict(request.settings)
    experiment = replace(
        EXPERIMENTS[request.experiment], seeds=tuple(settings.pop("seed"))
    )
    if experiment.takes_uplinks:
        experiment = experiment.with_uplinks(settings.pop("uplink", ()))
    options = {key: values for key, values in settings.items() if len(values) > 1}
    overrides = {key: values[0] for key, values in settings.items() if len(values) == 1}
    if options:
        experiment = experiment.comparing(options, overrides.get("preset", "default"))
    return experiment, overrides


def _list_runs(
    request: Request,
    given: dict[str, list[Any]],
    found: argparse.Namespace,
    root: Path,
    words: Sequence[str],
    placements: Mapping[str, Placement],
) -> Arguments | Export:
    experiment, overrides = _build_experiment(request)
    if found.resume:
        configs = list(read_configs(root).values())
        experiment, overrides = apply_earlier_defaults(experiment, overrides, configs)
    with chdir(request.start_folder):
        all_runs = experiment.runs(overrides, request.num_clients)
    if found.resume:
        rates = sorted(experiment.compared & (ADAM_CHOICES.keys() - given.keys()))
        all_runs = list(with_stored_rates(all_runs, root, rates))
    if request.num_clients is None:
        all_runs = _with_client_per_owner(all_runs)
    labels = complete_labels(all_runs)
    only = _match_rows(found.only, labels)
    if request.only or not request.num_runs:  # otherwise all rows were requested
        request = replace(request, only=join_lists(request.only, only))
    all_runs = [run for run in all_runs if _is_among(run, request.only)]
    runs = [
        run
        for run in all_runs
        if _is_among(run, only) and _has_values(run, experiment, given)
    ]
    if not runs:
        raise SimulationError(
            f"--only: no row has the given settings; choose from {'; '.join(labels)}."
        )
    runs, all_runs = (
        [replace(run, setting=labels[run.setting]) for run in group]
        for group in (runs, all_runs)
    )
    check(runs)
    if found.write_app is not None:
        return _read_export(found, runs, root)
    _check_engine(all_runs, found)
    share = found.num_gpus_per_client if found.engine == "flower" else 0.0
    devices = dict.fromkeys(run.settings.device for run in runs)
    return Arguments(
        runs=runs,
        compared=experiment.compared,
        root=root,
        engine=found.engine,
        num_jobs=min(found.num_jobs, count_cores()),
        placements={
            d: placements.get(d) or place_clients(d, share, found.ray_address)
            for d in devices
        },
        ray_address=found.ray_address,
        resume=found.resume,
        request=replace(request, num_runs=len(all_runs)),
        all_runs=all_runs,
        unchecked=_CHECKED_IF_GIVEN.difference(given)
        if request.num_runs
        else frozenset(),
        words=words,
        note=experiment.select_note(runs),
    )


def _match_rows(names: Sequence[str], labels: Mapping[str, str]) -> list[str]:
    """Return the rows that --only names, by their labels or the first part of those."""
    rows: dict[str, str] = {}
    for row, label in labels.items():
        rows |= {label: row, split_label(label)[0]: split_label(row)[0]}
    return [x if x in labels else choose(rows, x, "--only row") for x in names]


def _is_among(run: Run, rows: Sequence[str]) -> bool:
    return not rows or run.setting in rows or split_label(run.setting)[0] in rows


def _has_values(
    run: Run, experiment: Experiment, given: Mapping[str, list[Any]]
) -> bool:
    """Return whether the seed and the compared values of a run are among the given."""
    own = {"seed": run.settings.seed, **experiment.options.get(run.setting, {})}
    return all(value in given[key] for key, value in own.items() if key in given)


def _check_engine(runs: Sequence[Run], found: argparse.Namespace) -> None:
    """Reject runs that this command cannot execute."""
    if len(runs) > 1 and any(run.settings.checkpoint for run in runs):
        raise SimulationError(
            f"run config: a checkpoint belongs to one run, found {len(runs)} runs; "
            "select one setting and one seed, or omit checkpoint."
        )
    if any(run.settings.partition == LOCAL for run in runs):
        raise SimulationError(
            "run config: partition 'local' needs nodes with their own files, but all "
            "simulated clients would read the same file; add --write-app FOLDER for a "
            "deployment, or choose another partition."
        )
    if found.engine == "flower" and any(run.settings.client_speed for run in runs):
        raise SimulationError(
            "run config: client-speed needs a virtual clock, which the flower engine "
            "does not have; add --engine loopback."
        )
    if found.ray_address:
        if found.engine != "flower":
            raise SimulationError(
                f"--ray-address needs --engine flower, found {found.engine}."
            )
        check_cluster(found.ray_address)


def _read_export(found: argparse.Namespace, runs: Sequence[Run], out: Path) -> Export:
    """Return the request of --write-app, and reject what an app cannot express."""
    folder = parse_path(found.write_app)
    if folder is None:
        raise SimulationError(
            f"--write-app expects a folder, found {found.write_app!r}."
        )
    if len(runs) > 1:
        raise SimulationError(
            f"--write-app: an app has the settings of one run, found {len(runs)} runs; "
            "select one setting and one seed."
        )
    for flag, value in (
        ("--resume", found.resume),
        ("--ray-address", found.ray_address),
        ("--client-speed", runs[0].settings.client_speed),
    ):
        if value:
            raise SimulationError(
                f"--write-app: {flag} works only if this command trains; omit one of "
                "the two flags."
            )
    check_share(runs[0].settings.device, found.num_gpus_per_client)
    return Export(runs[0], folder.resolve(), out, found.num_gpus_per_client)


def _with_client_per_owner(runs: list[Run]) -> list[Run]:
    """Take the number of clients from a custom dataset with the natural partition.

    All runs get that number, so that they remain comparable.
    """
    counts = []
    for settings in (run.settings for run in runs):
        if settings.partition == NATURAL and is_source(settings.dataset):
            owners = load_unconverted(settings.dataset, settings.train_samples).owners
            if owners is not None and (count := count_usable_owners(owners)):
                counts.append(count)
    return [replace(run, num_clients=min(counts)) for run in runs] if counts else runs


def check(runs: Sequence[Run]) -> None:
    """Reject invalid settings before any run starts."""
    for run in runs:
        if run.num_clients < 1:
            raise SimulationError(
                f"--num-clients must be at least 1, found {run.num_clients}."
            )
        try:
            with quiet(CRITICAL):  # warnings appear in each run's log
                build_strategy(run.settings)
        except CompressionError as error:
            raise SimulationError(f"run config: {error}") from error


def _import(module: str, start_folder: str) -> None:
    """Make a module's compressors available to spec strings in all processes."""
    for folder in start_folder, os.getcwd():  # only ``python -m`` adds the current one
        extend_import_path(Path(folder))
    try:
        with chdir(start_folder):
            plugins.share_module(module)
    except (ImportError, CompressionError) as error:
        raise SimulationError(f"--import {module}: {error}") from error
    except Exception as error:
        raise SimulationError(f"--import {module}: {describe_error(error)}.") from error


def _seeds(first: int, count: int) -> list[int]:
    if not 1 <= count <= _MAX_SEEDS:
        raise SimulationError(
            f"--seeds must be from 1 to {_MAX_SEEDS}, found {count}; --seeds is the "
            "number of seeds, and --seed sets the first one."
        )
    return list(range(first, first + count))
