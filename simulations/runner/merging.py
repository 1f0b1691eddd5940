"""Merge a command with the ``request.json`` of the folder that it resumes."""

import os
from dataclasses import replace
from typing import Any

from fl_lowrank.compare.equal_bytes.sizes import SizedUplink
from fl_lowrank.defaults import AUTO

from ..config import SOURCE_KEYS
from ..errors import SimulationError
from ..experiments import EXPERIMENTS
from ..settings.sources import make_absolute
from .flags import match_experiment, read_num_clients
from .parsing import Command
from .request import Request, join_lists
from .sizes import expand_uplinks

_MAX_SEEDS = 1000


def read_request(command: Command) -> Request:
    """Return the folder's request, or else an empty one, with the command's flags."""
    stored = Request.read(command.root) if command.found.resume else None
    name, flags = command.found.experiment, dict(command.given_flags)
    if stored is not None:
        flags = stored.flags | flags
        if not command.names_experiment:
            name = stored.experiment
    name = match_experiment(name)
    if stored is None or stored.experiment != name:
        stored = Request(name, os.getcwd())
    elif not os.path.isdir(stored.start_folder):
        stored = replace(stored, start_folder=os.getcwd())
    changed = {
        flag: flags[flag]
        for flag, default in command.default_flags.items()
        if flags.get(flag, default) != default
    }
    return replace(stored, flags=changed)


def merge_settings(
    stored: Request, command: Command
) -> tuple[Request, dict[str, list[Any]]]:
    """Add a command's settings to a request; also return these settings alone."""
    found, given = command.found, dict(command.settings)
    if stored.start_folder != os.getcwd():
        given |= {k: [*map(make_absolute, given[k])] for k in SOURCE_KEYS if k in given}
    if found.seeds is not None:
        first = given.get("seed", stored.settings.get("seed", [0]))[0]
        given["seed"] = _list_seeds(first, found.seeds)
    experiment = EXPERIMENTS[stored.experiment]
    row_keys = {"seed"} if stored.num_runs > 1 else set()
    earlier = stored.settings.get("uplink", [])
    if uplinks := expand_uplinks(given.get("uplink", ()), found.uplink_bytes, earlier):
        given["uplink"] = uplinks
    if any(map(SizedUplink.parse, earlier)):
        row_keys |= {"seed", "uplink"}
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
    return replace(stored, settings=settings, num_clients=num_clients), given


def _is_named_by_uplink(request: Request) -> bool:
    """Return whether a request has only one row, to which an uplink adds another."""
    experiment, _ = request.build_experiment()
    return list(experiment.settings) == [""]


def _list_seeds(first: int, count: int) -> list[int]:
    if not 1 <= count <= _MAX_SEEDS:
        raise SimulationError(
            f"--seeds must be from 1 to {_MAX_SEEDS}, found {count}; --seeds is the "
            "number of seeds, and --seed sets the first one."
        )
    return list(range(first, first + count))
