"""The command line of ``fl-lowrank simulate decentralised``."""

import argparse
import dataclasses
import functools
import shlex
from collections.abc import Sequence
from pathlib import Path

from fl_lowrank.errors import CompressionError
from fl_lowrank.parsing import command
from fl_lowrank.parsing.characters import normalize_characters
from fl_lowrank.parsing.names import split_names
from fl_lowrank.parsing.rules import parse_rules

from ..common.command import add_folder_flags, check_overrides, output_folder
from ..errors import SimulationError, match_name
from ..settings.options import add_flags
from .experiments import EXPERIMENTS
from .graphs import EXAMPLES, read_graph
from .settings import DecentralisedSettings

_DEFAULT_EXPERIMENT = "digits"
#: The experiment that consists of one run, with the settings on the command line.
OWN = "own"


@dataclasses.dataclass(frozen=True)
class DecentralisedArguments:
    """The requested runs, by the name of their setting.

    `compared` holds the names of the flags in which the experiment's runs differ.
    """

    experiment: str
    runs: dict[str, DecentralisedSettings]
    compared: frozenset[str]
    root: Path
    num_jobs: int
    resume: bool


def read_arguments(argv: Sequence[str] | None = None) -> DecentralisedArguments:
    """Parse the command line, and validate all runs."""
    found = _parser().parse_args(command.normalize_flags(argv))
    overrides = DecentralisedSettings.fields_in(found)
    experiment = found.experiment
    if experiment is None:
        experiment = OWN if overrides else _DEFAULT_EXPERIMENT
    table = {**EXPERIMENTS, OWN: {OWN: {}}}
    experiment = match_name(table, experiment, "experiment")
    settings = table[experiment]
    asked = split_names(found.only) if found.only else list(settings)
    names = [match_name(settings, name, "setting") for name in asked]
    root = output_folder(found, f"decentralised-{experiment}")
    tables = {name: settings[name] for name in names}
    complete = {
        name: vars(DecentralisedSettings(**changes)) for name, changes in tables.items()
    }
    check_overrides(complete, overrides, "select settings with --only")
    runs = {}
    for name, changes in tables.items():
        one = DecentralisedSettings(**{**changes, **overrides})
        runs[name] = dataclasses.replace(one, out=str(root / name / f"seed-{one.seed}"))
    for one in runs.values():
        _check(one)
    compared = {
        name.replace("_", "-") for changes in settings.values() for name in changes
    }
    return DecentralisedArguments(
        experiment, runs, frozenset(compared), root, found.num_jobs, found.resume
    )


@functools.cache
def parse_run_arguments(text: str, out: str) -> DecentralisedSettings:
    """Parse the run config's `decentralised` arguments, which must give one run."""
    try:
        runs = list(
            read_arguments(shlex.split(normalize_characters(text))).runs.values()
        )
    except (SystemExit, ValueError) as error:
        # argparse has already printed the reason, and would exit the process.
        why = "see above" if isinstance(error, SystemExit) else str(error)
        raise SimulationError(
            f"run config: decentralised {text!r} cannot be read: {why}; try it with "
            "fl-lowrank simulate decentralised."
        ) from error
    if len(runs) != 1:
        raise SimulationError(
            f"run config: decentralised must name one run, found {len(runs)} in "
            f"{text!r}; select one with --only."
        )
    return dataclasses.replace(runs[0], out=out)


def _check(settings: DecentralisedSettings) -> None:
    """Reject settings that do not match their graph, before any run starts."""
    num_clients = read_graph(settings.topology).num_nodes
    settings.periods_to_train(num_clients)
    settings.periods_to_mix(num_clients)
    try:
        if settings.compressor != "none":
            parse_rules(settings.compressor)
    except CompressionError as error:
        raise SimulationError(f"--compressor: {error}") from error


def _parser() -> argparse.ArgumentParser:
    parser = command.Parser(
        prog="fl-lowrank simulate decentralised",
        description="Simulate decentralised training on a graph, without a server: "
        f"all settings of an experiment, or one run with custom settings ({OWN}).",
        epilog=f"topologies: {EXAMPLES}",
    )
    parser.add_argument(
        "experiment",
        nargs="?",
        help=f"one of {', '.join((*EXPERIMENTS, OWN))} (default: {OWN} if settings "
        f"are given, else {_DEFAULT_EXPERIMENT})",
    )
    parser.add_argument(
        "--only", help="comma-separated names of the experiment's settings to run"
    )
    add_folder_flags(parser, 1, "number of parallel runs")
    title = "settings of all runs, unless the experiment compares them"
    add_flags(parser, title, DecentralisedSettings)
    return parser
