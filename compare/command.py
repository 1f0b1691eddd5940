"""The command line of ``fl-lowrank compare``."""

import argparse
import os
import shlex
import signal
import sys
from collections import ChainMap
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from fl_lowrank.defaults import PRESETS
from fl_lowrank.errors import CompressionError, SettingError
from fl_lowrank.parsing.command import (
    Parser,
    normalize_flags,
    one_of,
    parse_float,
    parse_int,
)
from fl_lowrank.runtime.system import STOP_SIGNALS

from .api import COMMAND, compare_app
from .comparison import Comparison
from .paper.table import FORMATS, print_table
from .reporting.names import rename_columns
from .reporting.paper import list_paper_rows
from .reporting.text import list_caveats
from .running.configs import read_config


def parse_config(text: str) -> dict[str, Any]:
    """Parse ``key=value`` pairs or a TOML file; for use as an `argparse` type."""
    try:
        return read_config(text)
    except SettingError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _parse_tolerance(text: str) -> tuple[str, float]:
    name, _, limit = text.rpartition("=")
    if not name or "%" in limit or not parse_float(limit) >= 0:
        raise argparse.ArgumentTypeError(
            "expected a metric and a limit of at least 0 in its own unit, such as "
            f"accuracy=0.01, found {text!r}"
        )
    return name.strip(), parse_float(limit)


def _parse_direction(text: str) -> tuple[str, str]:
    name, _, direction = text.rpartition("=")
    if not name:
        raise argparse.ArgumentTypeError(
            f"expected METRIC=higher or METRIC=lower, found {text!r}"
        )
    return name.strip(), direction.strip()


def _create_parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="fl-lowrank compare",
        usage="%(prog)s [options] [app] [-- arguments of the script]",
        description="Run an unchanged Flower app with and without compression, and "
        "show what it saves and what it loses.",
        epilog="Options marked with * can be repeated. Exit codes: 1 if a tolerance is "
        "exceeded or a setting fails, 2 if the app or an option is invalid, 130 after "
        "Ctrl-C.",
    )
    add = parser.add_argument

    def add_list(*flags: str, help: str, **options: Any) -> None:
        add(*flags, action="append", default=[], help=f"* {help}", **options)

    # fmt: off
    add("app", nargs="?",
        help="the folder of the app's pyproject.toml (default: .), or a script")
    add("-m", dest="module", help="run this module as the script, like python -m")
    add_list("--client", dest="client_commands", metavar="COMMAND",
        help="for start_server: the command of all clients or of the next one, "
        "e.g. 'client.py --id {id}'")
    add_list("--node-config", dest="node_configs", metavar="CONFIG",
        help="the node config of all clients or of the next one; {id} counts from 0")
    add_list("-c", "--run-config", type=parse_config, metavar="CONFIG",
        help="as for flwr run: 'key1=1 key2=2', or a TOML file")
    add("--clients", "--num-supernodes", dest="num_clients", type=parse_int,
        metavar="N", help="number of clients (default: as in the federation, or 10)")
    add_list("--federation-config", type=parse_config, metavar="CONFIG",
        help="as for flwr run; only num-supernodes has an effect")
    add("--seeds", type=parse_int, default=1, metavar="N",
        help="runs with each setting; measuring the noise needs 2 or more (default: 1)")
    add("--no-control", dest="control", action="store_false",
        help="skip the noise control, a run per seed that only rounds the updates")
    add("--presets", nargs="*", metavar="NAME",
        help="the presets to compare with plain Flower; --presets without a name tries "
        "no preset (default: 'default' and 'compact'; with --uplink-bytes, none)")
    add_list("--uplink", dest="uplinks", metavar="SPEC",
        help="also try this compressor of updates, e.g. 'topk(fraction=0.01)'")
    add_list("--downlink", dest="downlinks", metavar="SPEC",
        help="also try this compressor of the global model, or 'none'; with "
        "--uplink-bytes, the downlink of all fitted runs")
    add_list("--feedback", dest="feedback_methods", metavar="METHOD",
        help="run all these settings with this error feedback, e.g. ef21 or plain "
        "(default: the app's, or plain for a compressor that it refuses)")
    add_list("--uplink-bytes", metavar="SIZE",
        help="size of a client's mean message, such as 20kB, or auto for the default's "
        "size; a pilot run fits the ? of each --uplink to it, as in topk(fraction=?), "
        "and --uplink auto needs no ?")
    add_list("--import", dest="imports", metavar="MODULE",
        help="a module or .py file with custom compressors")
    add_list("--bandwidth", dest="bandwidths", metavar="UP[:DOWN]",
        help="estimate the time saved on this link, e.g. 5Mbit or 5Mbit:20Mbit")
    add_list("--tolerance", dest="tolerances", type=_parse_tolerance,
        metavar="METRIC=LIMIT",
        help="fail if the metric gets worse by more, e.g. accuracy=0.01")
    add_list("--direction", dest="directions", type=_parse_direction,
        metavar="METRIC=higher|lower",
        help="which is better, for a metric with an unusual name, e.g. profit=higher")
    add("--metric", metavar="NAME",
        help="the metric of the paper's table and figure, e.g. loss or 'train loss'; "
        "with --out, no run is repeated (default: that of the verdicts)")
    add_list("--share", metavar="PATH",
        help="use this path in place, instead of a copy per run, e.g. data or ../data")
    output = parser.add_mutually_exclusive_group().add_argument
    output("--json", action="store_true", help="print JSON instead of the table")
    output("--format", type=one_of(tuple(FORMATS)), choices=tuple(FORMATS),
        help="print only one table for a paper: one metric and the bytes")
    add("--out", metavar="FOLDER",
        help="write the table, JSON, plots and logs there, and keep the runs for a "
        "later call with more seeds, settings or sizes; a labels.json there renames "
        "settings")
    # fmt: on
    return parser


def _attach_modules(arguments: Sequence[str]) -> list[str]:
    """Join ``--client`` with a value ``-m ...``, which would count as an option."""
    joined = list[str]()
    for argument in arguments:
        if joined[-1:] == ["--client"] and argument.startswith("-m "):
            joined[-1] += f"={argument}"
        else:
            joined.append(argument)
    return joined


def _parse_options(arguments: Sequence[str]) -> dict[str, Any]:
    """Return the arguments of `compare_app`, ``json`` and ``format``."""
    parser = _create_parser()
    end = arguments.index("--") if "--" in arguments else len(arguments)
    options = vars(parser.parse_args(_attach_modules(normalize_flags(arguments[:end]))))
    options["arguments"] = rest = list(arguments[end + 1 :])
    if options["presets"] is None:
        options["presets"] = [] if options["uplink_bytes"] else ["default", "compact"]
    presets = options["presets"]
    if module := options.pop("module"):
        if options["app"] is not None:
            parser.error("expected an app or -m, found both")
        options["app"] = f"-m {module}"
    elif options["app"] is None:
        # --presets takes all words that follow it.
        if presets and presets[-1] not in PRESETS and os.path.exists(presets[-1]):
            options["app"] = presets.pop()
        else:
            options["app"] = rest.pop(0) if rest else "."
    federation = ChainMap(*reversed(options.pop("federation_config")))
    if options["num_clients"] is None:
        counts = (x for key, x in federation.items() if key.endswith("supernodes"))
        options["num_clients"] = next(counts, None)
    options["run_config"] = dict(ChainMap(*reversed(options["run_config"])))
    options["tolerances"] = dict(options["tolerances"])
    options["directions"] = dict(options["directions"])
    return options


def _split_at_seeds(arguments: Sequence[str]) -> tuple[str, str]:
    """Return the command line before and after the number of seeds."""
    end = arguments.index("--") if "--" in arguments else len(arguments)
    start = stop = end
    for index, word in enumerate(normalize_flags(arguments[:end])):
        flag, sign, _ = word.partition("=")
        if flag.startswith("--se") and "--seeds".startswith(flag):  # as argparse does
            start, stop = index, index + (1 if sign else 2)
    before = shlex.join(["fl-lowrank", "compare", *arguments[:start], "--seeds"])
    return f"{before} ", f" {shlex.join(arguments[stop:])}".rstrip()


def _print_result(comparison: Comparison, form: str | None) -> None:
    """Print the report or JSON; or a paper's table, and to standard error its notes."""
    if form is not None and form in FORMATS:
        caveats = list_caveats(rename_columns(comparison))
        print_table(list_paper_rows(comparison), form, caveats)
    else:
        print(comparison.to_json() if form else comparison, flush=True)


def main(arguments: Sequence[str]) -> int:
    """Print the comparison, and return the exit code."""
    options = _parse_options(arguments)
    form = "json" if options.pop("json") else None
    form = options.pop("format") or form
    # A notebook's plotting backend may be missing here, and the plots need none.
    os.environ.pop("MPLBACKEND", None)
    # A canceled CI job must also end the running app, and remove its copy.
    handlers = {
        number: signal.signal(number, signal.default_int_handler)
        for number in STOP_SIGNALS
        if signal.getsignal(number) != signal.SIG_IGN  # as under nohup
    }
    try:
        with COMMAND.set(_split_at_seeds(arguments)):
            comparison = compare_app(**options)
    except (CompressionError, OSError) as error:
        print(f"fl-lowrank compare: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    print(file=sys.stderr)
    with suppress(BrokenPipeError):  # the reader, such as ``head``, has exited
        _print_result(comparison, form)
    return 130 if comparison.is_interrupted else int(bool(comparison.list_violations()))
