"""``fl-lowrank simulate``: dispatch on the first word of the command line."""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module

from fl_lowrank.parsing.names import find

from . import require_packages


@dataclass(frozen=True)
class Command:
    """A subcommand: the module whose ``main`` runs it, and its line in the help."""

    module: str
    description: str


COMMANDS: Mapping[str, Command] = {
    "decentralised": Command(".decentralised.main", "train without a server"),
    "lossy": Command(".papers.lossy.main", "test error feedback under message loss"),
    "moments": Command(
        ".papers.moments.main", "compare compressors on AdamW's moments"
    ),
    "papers": Command(".papers.main", "reproduce the claims of papers"),
    "report": Command(
        ".report.main", "regenerate the tables and plots of a results folder"
    ),
}
#: Paper names as in `papers.studies`, except ``moments``, which is a subcommand.
PAPERS = ("importance", "optimal", "low-rank", "consensus", "federated")


def start(argv: Sequence[str]) -> int:
    """Check that the extra is installed, and then run `main`."""
    try:
        require_packages()
    except ImportError as error:
        print(f"Error: {error}", file=sys.stderr)
        return 1
    if not {"-h", "--help"} & set(argv):  # the imports take seconds
        is_table = any(word.startswith("--format") for word in argv)  # for a file
        stream = sys.stderr if is_table else sys.stdout
        print("Loading PyTorch and Flower.", file=stream, flush=True)
    return main(argv)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the requested experiment or subcommand, and return the exit code."""
    words = list(sys.argv[1:] if argv is None else argv)
    first = words[0] if words else ""
    name = find(first, COMMANDS)
    if name is not None:
        return _main_of(COMMANDS[name].module)(words[1:])
    is_paper = find(first, PAPERS) is not None
    return _main_of(COMMANDS["papers"].module if is_paper else ".runner.main")(words)


def _main_of(module: str) -> Callable[[Sequence[str]], int]:
    found: Callable[[Sequence[str]], int] = import_module(module, __package__).main
    return found
