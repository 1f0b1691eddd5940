"""The flags and the help of ``fl-lowrank simulate``."""

import argparse
import os
import re
from pathlib import Path
from typing import Any

from fl_lowrank.compare.equal_bytes.sizes import read_template
from fl_lowrank.defaults import (
    AUTO,
    is_auto,
)
from fl_lowrank.parsing import command
from fl_lowrank.parsing.names import find, suggest_name

from ..common.command import FREE, add_folder_flags
from ..config import Settings, find_key
from ..errors import SimulationError
from ..experiments import EXPERIMENTS
from ..main import COMMANDS, PAPERS
from ..settings.options import add_flags, given_flags

_ENGINES = ("flower", "loopback")
_DESCRIPTION = """\
Simulate federated learning with compressed communication in Flower. Each
setting is a key of the run config; repeat its flag to compare several values.

examples:
  fl-lowrank simulate --dataset fashion-mnist --model mlp --name first
  fl-lowrank simulate --name first --resume --num-rounds 80
  fl-lowrank simulate --uplink "identity()" --uplink auto --seeds 3"""
#: The run config keys by their heading in the help.
_GROUPS = {
    "data and model": "dataset model train-samples samples",
    "partition": "partition alpha size-skew classes-per-client held-out",
    "rounds": "num-rounds fraction-train fraction-evaluate evaluate-every seed",
    "local training": "local-epochs local-steps batch-size optimizer lr lr-end-factor "
    "lr-decay momentum weight-decay max-grad-norm augment precision device",
    "strategy": "strategy server-lr proximal-mu concurrency buffer-size decentralised",
    "compression": "preset uplink downlink feedback memory initial-model moments",
    "byte limits": "upload-limit download-limit limited-fraction",
    "virtual clock": "client-speed speed-spread start-seconds mbit-up mbit-down",
    "faults": "timeout checkpoint evict evict-after max-norm",
}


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


def build_parser() -> argparse.ArgumentParser:
    """Declare all flags."""
    parser = command.Parser(
        prog="fl-lowrank simulate",
        usage="%(prog)s [experiment] [options] [settings]",
        description=_DESCRIPTION,
        epilog=_format_epilog(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "experiment",
        nargs="?",
        default="digits",
        help="one of the experiments that are listed below (default: %(default)s)",
    )
    jobs = (
        "most parallel runs with --engine loopback; only as many start as fit on the "
        "GPUs, and on the cores that this process may use"
    )
    add_folder_flags(parser, os.cpu_count() or 1, jobs)
    parser.add_argument(
        "--num-clients",
        action="append",
        metavar="INT",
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
        "--uplink-bytes",
        action="append",
        default=[],
        metavar="SIZE",
        help="size of a client's mean message, such as 2kB, or auto for the default's "
        "size; a pilot run fits the ? of each --uplink to it, as in topk(fraction=?), "
        "and --uplink auto needs no ?",
    )
    parser.add_argument(
        "--only",
        action="append",
        default=[],
        metavar="ROW",
        help="run only this row of the experiment; with one seed, that is a single "
        "run, which has a checkpoint",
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
        help="import a module or a file.py with custom compressors, so that --uplink "
        "can name them; compressors of installed packages are found automatically",
    )
    parser.add_argument(
        "--engine",
        type=command.one_of(_ENGINES),
        choices=_ENGINES,
        default="flower",
        help="flower: run with flwr run and Ray; loopback: run the same apps in one "
        "process (default: %(default)s if Ray is installed)",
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
    for title, keys in _GROUPS.items():
        add_flags(parser, title, Settings, keys.split(), action="append")
    return parser


def read_settings(found: argparse.Namespace) -> dict[str, list[Any]]:
    """Return the distinct values of each setting on the command line, by key."""
    given: dict[str, list[Any]] = {}
    for text in found.set:
        for key, value in _settings(text).items():
            given.setdefault(key, []).append(value)
    if "out" in given:
        raise SimulationError("run config: out is set by --out and --name.")
    for key, texts in given_flags(found, Settings).items():
        given[key] = [_converted(key, text) for text in texts]
    return {
        key: values[-1:] if key in FREE else list(dict.fromkeys(values))
        for key, values in given.items()
    }


def read_num_clients(found: argparse.Namespace) -> int | None:
    """Return the one value of --num-clients, or None."""
    counts: list[int] = sorted(set(found.num_clients or ()))
    if len(counts) > 1:
        raise SimulationError(
            f"--num-clients: expected one value for all rows, found {counts}; run the "
            "command once for each value."
        )
    return counts[0] if counts else None


def match_experiment(name: str) -> str:
    """Return the name of an experiment, or suggest the closest name or subcommand."""
    if "=" in name:
        raise SimulationError(
            "expected an experiment name, found a setting: write --set before "
            f"{name!r} too."
        )
    found = find(name, EXPERIMENTS)
    if found is None:
        hint = suggest_name(name, [*EXPERIMENTS, *COMMANDS, *PAPERS]).rstrip()
        hint = hint or f"choose one of {', '.join(EXPERIMENTS)}."
        raise SimulationError(f"unknown experiment {name!r}; {hint}")
    return found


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
    if key == "uplink" and (template := read_template(text)):
        return template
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
