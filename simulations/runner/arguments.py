"""The command line of ``fl-lowrank simulate``."""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from logging import CRITICAL
from pathlib import Path
from typing import Any

from fl_lowrank.compressors import plugins
from fl_lowrank.defaults import (
    AUTO,
    DEFAULT_DOWNLINK,
    DEFAULT_UPLINK,
    is_auto,
    selects_default_downlink,
)
from fl_lowrank.errors import CompressionError, quiet
from fl_lowrank.parsing import command
from fl_lowrank.parsing.names import find
from fl_lowrank.parsing.values import parse_path

from ..config import Settings, find_key
from ..data import LOCAL, NATURAL, load_unconverted
from ..data.partition import count_usable_owners
from ..errors import SimulationError, match_name
from ..experiments import EXPERIMENTS, Experiment, Run
from ..main import COMMANDS, PAPERS
from ..server.strategy import build_strategy
from ..settings.options import add_flags, given_flags
from ..settings.sources import is_source
from ..storage.results import RunFolder, predates_auto
from .cluster import check_cluster
from .command import FREE, add_folder_flags, output_folder
from .exporting import Export
from .gpus import Placement, check_share, place_clients
from .local import count_cores

_DEFAULT_EXPERIMENT = "digits"
_ENGINES = ("flower", "loopback")
_MAX_SEEDS = 1000


@dataclass(frozen=True)
class Arguments:
    """The requested runs, the keys in which they differ, and each device's GPUs."""

    runs: list[Run]
    compared: frozenset[str]
    root: Path
    engine: str
    num_jobs: int
    placements: Mapping[str, Placement]
    ray_address: str
    resume: bool
    note: str = ""  # printed below the report


def read_arguments(argv: Sequence[str] | None = None) -> Arguments | Export:
    """Read the command line, which asks for runs or, with --write-app, for an app."""
    found = _parser().parse_args(command.normalize_flags(argv))
    for module in getattr(found, "import"):
        _import(module)
    given: dict[str, list[Any]] = {}
    for text in found.set:
        for key, value in _settings(text).items():
            given.setdefault(key, []).append(value)
    if "out" in given:
        raise SimulationError("run config: out is set by --out and --name.")
    for key, texts in given_flags(found, Settings).items():
        given[key] = [_converted(key, text) for text in texts]
    if "=" in found.experiment:
        raise SimulationError(
            "expected an experiment name, found a setting: write --set before "
            f"{found.experiment!r} too."
        )
    name = match_name(EXPERIMENTS, found.experiment, "experiment")
    experiment = EXPERIMENTS[name]
    root = output_folder(found, name)
    if found.resume:
        experiment = _with_original_defaults(experiment, root)
    options = {
        key: several
        for key, values in given.items()
        if key not in FREE and len(several := _unique(values)) > 1
    }
    overrides = {key: values[-1] for key, values in given.items() if key not in options}
    if options:
        experiment = experiment.comparing(options, overrides.get("preset", "default"))
    if found.seeds is not None:
        first = overrides.pop("seed", 0)
        experiment = replace(experiment, seeds=_seeds(first, found.seeds))
    if found.resume and any(map(predates_auto, _read_configs(root))):
        settings = {k: _read_as_before_auto(x) for k, x in experiment.settings.items()}
        experiment = replace(experiment, settings=settings)
        overrides = _read_as_before_auto(overrides)
    runs = experiment.runs(overrides, found.num_clients)
    if found.num_clients is None:
        runs = _with_client_per_owner(runs)
    if len(runs) > 1 and any(run.settings.checkpoint for run in runs):
        raise SimulationError(
            f"run config: a checkpoint belongs to one run, found {len(runs)} runs; "
            "select one setting and one seed, or omit checkpoint."
        )
    check(runs)
    if found.write_app is not None:
        return _read_export(found, runs, root)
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
    share = found.num_gpus_per_client if found.engine == "flower" else 0.0
    devices = dict.fromkeys(run.settings.device for run in runs)
    return Arguments(
        runs=runs,
        compared=experiment.compared,
        root=root,
        engine=found.engine,
        num_jobs=min(found.num_jobs, count_cores()),
        placements={d: place_clients(d, share, found.ray_address) for d in devices},
        ray_address=found.ray_address,
        resume=found.resume,
        note=experiment.select_note(runs),
    )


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


#: The defaults of all releases, by setting; the last one is the current default.
_DEFAULTS = {
    "uplink": (
        "topk(fraction=0.1) >> natural()",
        "waterfill(ratio=0.01)",
        "waterfill(ratio=0.01, nmse=exponential(0.0003, 0.2, rounds=14))",
        "waterfill(ratio=0.01, nmse=exponential(0.0003, 0.2, rounds=14), most=7000)",
        AUTO,
    ),
    "downlink": ("identity()", AUTO),
}


def _with_original_defaults(experiment: Experiment, root: Path) -> Experiment:
    """Apply the defaults of the release that started the run in a folder."""
    configs = _read_configs(root)
    begun = dict[str, str]()
    for key, (*earlier, now) in _DEFAULTS.items():
        found = {config["run_config"].get(key) for config in configs}
        first = next((text for text in earlier if text in found), now)
        if now not in found and first != now:
            begun[key] = first
    return replace(experiment, common=begun | {**experiment.common})


def _read_configs(root: Path) -> list[dict[str, Any]]:
    """Return the config.json of each run in a folder."""
    found = (RunFolder(p.parent).read(p.name) for p in root.rglob("config.json"))
    return [config for config in found if config]


def _read_as_before_auto(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Give two values the meaning that they had before release 0.13."""
    changed = dict(settings)
    if changed.get("uplink") == DEFAULT_UPLINK:
        changed["uplink"] = AUTO
    if selects_default_downlink(changed.get("downlink")):
        changed["downlink"] = DEFAULT_DOWNLINK
    return changed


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


def _format_epilog() -> str:
    """List the experiments and the subcommands, with one line each."""
    experiments = {name: x.description for name, x in EXPERIMENTS.items()}
    commands = {name: x.description for name, x in COMMANDS.items()}
    commands["PAPER"] = f"one of {', '.join(PAPERS)}"
    tables = {
        "experiments": experiments,
        "subcommands, each with its own --help": commands,
    }
    width = max(map(len, experiments))
    return "\n\n".join(
        f"{title}:\n" + "\n".join(f"  {n:{width}}  {text}" for n, text in rows.items())
        for title, rows in tables.items()
    )


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="fl-lowrank simulate",
        description="Simulate federated learning with compressed communication in "
        "Flower.\nRepeat a setting to compare its values: --uplink A --uplink B.",
        epilog=_format_epilog(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "experiment",
        nargs="?",
        default=_DEFAULT_EXPERIMENT,
        help="one of the experiments that are listed below (default: %(default)s)",
    )
    jobs = (
        "most parallel runs with --engine loopback; only as many start as fit on the "
        "GPUs, and on the cores that this process may use"
    )
    add_folder_flags(parser, os.cpu_count() or 1, jobs)
    parser.add_argument(
        "--num-clients",
        type=command.parse_int,
        help="number of clients (default: set by the experiment, or with the natural "
        "partition of your own dataset one for each owner)",
    )
    parser.add_argument(
        "--seeds",
        type=command.parse_int,
        help="number of seeds per setting, counting up from --seed",
    )
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="KEY=VALUE",
        help="set one of the settings below, or several separated by spaces",
    )
    parser.add_argument(
        "--import",
        action="append",
        default=[],
        metavar="MODULE",
        help="import a module that defines custom compressors, so that --uplink can "
        "name them; compressors of installed packages are found automatically",
    )
    parser.add_argument(
        "--engine",
        type=command.one_of(_ENGINES),
        choices=_ENGINES,
        default="flower",
        help="flower: run with flwr run and Ray; loopback: run the same apps in one "
        "process (default: %(default)s)",
    )
    parser.add_argument(
        "--num-gpus-per-client",
        type=command.parse_float,
        default=0.0,
        help="fraction of a GPU that Ray reserves per client, e.g. 0.2 for five "
        "clients per GPU (default: %(default)s, which spreads the clients over all "
        "GPUs, with 2 GB of free memory for each)",
    )
    parser.add_argument(
        "--ray-address",
        default="",
        metavar="HOST:PORT",
        help="run the clients on the Ray cluster with this head; this machine must be "
        "one of its nodes (default: start Ray on this machine)",
    )
    parser.add_argument(
        "--write-app",
        metavar="FOLDER",
        help="train nothing, and write a Flower app with the settings of one run into "
        "a new folder, for flwr run and deployments",
    )
    title = "Keys of the run config. Repeat a flag to compare its values."
    add_flags(parser, title, Settings, action="append")
    return parser


def _import(module: str) -> None:
    """Make a module's compressors available to spec strings in all processes."""
    if os.getcwd() not in sys.path:  # only ``python -m`` adds the current folder
        sys.path.append(os.getcwd())
    try:
        plugins.share_module(module)
    except (ImportError, ValueError) as error:
        raise SimulationError(f"--import {module}: {error}") from error


def _settings(text: str) -> dict[str, Any]:
    """Parse the KEY=VALUE pairs of one --set."""
    found = {}
    for part in _split(text):
        name, equals, value = part.partition("=")
        if not equals:
            raise SimulationError(f"--set expects KEY=VALUE, found {part!r}.")
        key = find_key(name)
        found[key] = _converted(key, value)
    return found


def _converted(key: str, text: str) -> Any:
    if key == "uplink" and is_auto(text):
        return AUTO  # for the label; the settings hold the spec string
    value = Settings.converted(key, text)
    # Flower runs the app in a different working directory.
    return str(Path(value).absolute()) if key == "checkpoint" and value else value


def _split(text: str) -> list[str]:
    """Split a --set value before each key that is outside parentheses."""
    parts, begin = [], 0
    for found in re.finditer(r"[,;\s]+([\w-]+)\s*=", text):
        before = text[: found.start()]
        outside = before.count("(") == before.count(")")
        if begin < found.start() and outside and find(found[1], Settings.declared()):
            parts.append(text[begin : found.start()])
            begin = found.start(1)
    return [*parts, text[begin:]]


def _unique(values: Sequence[Any]) -> list[Any]:
    """Remove duplicates, and keep the order."""
    return [value for i, value in enumerate(values) if value not in values[:i]]


def _seeds(first: int, count: int) -> tuple[int, ...]:
    if not 1 <= count <= _MAX_SEEDS:
        raise SimulationError(
            f"--seeds must be from 1 to {_MAX_SEEDS}, found {count}; --seeds is the "
            "number of seeds, and --seed sets the first one."
        )
    return tuple(range(first, first + count))
