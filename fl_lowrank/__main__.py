"""Try compressors on an app, a tensor or a model: ``python -m fl_lowrank``.

::

    python -m fl_lowrank compare ./my-app            an app with and without compression
    python -m fl_lowrank simulate                    a federation on this machine
    python -m fl_lowrank --shape 1024,1024           all compressors on that shape
    python -m fl_lowrank update.npy                  rate and distortion on a tensor
    python -m fl_lowrank model.pt --key fc.weight    ... on one tensor of a file
    python -m fl_lowrank --model update.pt --uplink "topk(fraction=0.01) >> natural()"
    python -m fl_lowrank --model update.pt --bandwidth 20Mbit    transfer times
"""

import argparse
import math
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.util import find_spec

from .errors import CompressionError
from .parsing import command
from .parsing.numbers import parse_int, parse_number_list
from .runtime.extras import format_install_command
from .runtime.system import escape_unencodable_output
from .runtime.version import VERSION
from .tools.limits import MAX_ENTRIES

_DESCRIPTION = """\
fl-lowrank compare ./my-app
  Run an unchanged Flower app with and without compression, and show what it
  saves and what it loses. See 'fl-lowrank compare --help'.

fl-lowrank simulate [options] [experiment]
  Train a simulated federation on built-in data or on yours, and compare
  compressors. See 'fl-lowrank simulate --help'.

fl-lowrank usage CHECKPOINT [--json]
  Print each client's bytes, limits and status from a run's checkpoint.

fl-lowrank [options] [file]
  Compare the size, error and speed of compressors on a tensor or on a model
  update, without training. With no arguments, list all compressors with their
  error guarantees and their sizes on a random Gaussian tensor."""


def _shape(text: str) -> tuple[int, ...]:
    try:
        shape = tuple(parse_number_list(text.strip("()[] "), parse_int))
    except ValueError:
        shape = (-1,)
    if min(shape, default=1) < 0 or math.prod(shape) > MAX_ENTRIES:
        msg = (
            f"expected sizes such as 1024,1024 with at most {MAX_ENTRIES:,} entries, "
            f"found {text!r}"
        )
        raise argparse.ArgumentTypeError(msg)
    return shape


def _parser() -> command.Parser:
    parser = command.Parser(
        prog="fl-lowrank",
        usage="%(prog)s compare [options] [app]\n"
        "       %(prog)s simulate [options] [experiment]\n"
        "       %(prog)s usage [--json] checkpoint\n"
        "       %(prog)s [options] [file]",
        description=_DESCRIPTION,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--version", action="version", version=f"%(prog)s {VERSION}")
    add("file", nargs="?", help="a PyTorch, NumPy (.npy, .npz) or safetensors file; "
        "print a rate-distortion table for its largest tensor")  # fmt: skip
    add("--key", help="name of the tensor in the file (default: the largest)")
    add("--shape", type=_shape, default=(1024, 1024), metavar="M,N",
        help="shape of the random tensor (default: 1024,1024)")  # fmt: skip
    add("--compressor", action="append", metavar="SPEC", default=[],
        help="show only this compressor, e.g. 'svd(rank=4)'; repeatable")  # fmt: skip
    add("--add", action="append", metavar="SPEC", default=[],
        help="also show this compressor; repeatable")  # fmt: skip
    add("--repeats", type=command.parse_int, default=3, metavar="N",
        help="number of timing runs, of which the fastest is reported "
        "(default: %(default)s)")  # fmt: skip
    add("--model", metavar="FILE", help="a model update or checkpoint, in the same "
        "formats as 'file'; print the compressed size of each tensor")  # fmt: skip
    add("--uplink", metavar="RULES", default="topk(fraction=0.01) >> natural()",
        help="compressor or per-tensor rules to apply to --model, or to a random "
        "tensor of --shape (default: %(default)s)")  # fmt: skip
    add("--bandwidth", type=command.bits_per_second, metavar="SPEED",
        help="with --model: compare the compressors' encoding, transfer and decoding "
        "times on a link of this bandwidth, e.g. 20Mbit")  # fmt: skip
    add("--gaussian", action="store_true",
        help="with --model: use only the file's shapes, with Gaussian values; for "
        "files that hold weights instead of an update")  # fmt: skip
    return parser


def _wants_model_report(
    parser: argparse.ArgumentParser, options: argparse.Namespace
) -> bool:
    """Return whether to report on a whole model; reject conflicting options."""
    # An option that was not given is the parser's own default object.
    given = [k for k, v in vars(options).items() if v is not parser.get_default(k)]
    if len({"file", "model", "shape"} & set(given)) > 1:
        parser.error("pass a file, --model or --shape, not both")
    whole = [k for k in given if k in ("model", "uplink")]
    if options.file and options.gaussian:
        whole.append("gaussian")
    single = [k for k in given if k in ("key", "compressor", "add")]
    if options.bandwidth:
        if not options.model:
            parser.error("--bandwidth requires a whole model: add --model FILE")
        if "uplink" in given:
            parser.error(
                "pass --bandwidth or --uplink, not both: select the compressors to "
                "compare on a link with --compressor or --add"
            )
        single = [k for k in given if k == "key"]
        whole = ["bandwidth"]
    if whole and single:
        parser.error(
            f"pass --{whole[0]} or --{single[0]}, not both: the former applies to all "
            "tensors of a model, the latter to a single tensor"
        )
    return bool(whole)


def _announce_pytorch() -> None:
    """Tell a user of ``python -m fl_lowrank`` why nothing happens for some seconds."""
    if __name__ == "__main__":
        print("Loading PyTorch.", file=sys.stderr, flush=True)


def _simulate(arguments: Sequence[str]) -> int:
    """Run the simulations, a higher layer that a vendored copy lacks."""
    if find_spec("fl_lowrank.simulations") is None:
        print(
            "Error: this copy of fl-lowrank has no simulations: run "
            f"{format_install_command('simulations')}, and then fl-lowrank simulate",
            file=sys.stderr,
        )
        return 1
    return int(import_module("fl_lowrank.simulations.main").start(arguments))


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the table that the arguments select, and return the exit code."""
    escape_unencodable_output()
    arguments = sys.argv[1:] if arguments is None else arguments
    if arguments and arguments[0] == "compare":  # a higher layer, which needs Flower
        _announce_pytorch()
        return int(import_module("fl_lowrank.compare.command").main(arguments[1:]))
    if arguments and arguments[0] == "usage":
        package = import_module("fl_lowrank.strategies")  # before any of its modules
        usage = import_module(f"{package.__name__}.usage_command")
        return int(usage.main(arguments[1:]))
    if arguments and arguments[0] == "simulate":
        return _simulate(arguments[1:])
    parser = _parser()
    first = arguments[0] if arguments else ""
    if first == "report" and not os.path.isfile(first):
        hint = "did you mean fl-lowrank simulate report? See --help."
        parser.exit(2, f"{parser.prog}: error: unknown command report; {hint}\n")
    if first.isalpha() and not os.path.exists(first):
        parser.reject_name("command or file", first, ("compare", "simulate", "usage"))
    options = parser.parse_args(command.normalize_flags(arguments))
    wants_model_report = _wants_model_report(parser, options)
    _announce_pytorch()
    from .tools.command_tables import show_file, show_model, show_shape

    show = show_file if options.file else show_shape
    if wants_model_report:
        show = show_model
    try:
        for text in show(options):
            print(text, flush=True)
    except CompressionError as error:
        print(f"python -m fl_lowrank: {error}", file=sys.stderr)
        return 2
    except BrokenPipeError:  # the reader, such as ``head``, has exited
        # Python flushes stdout once more at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return 0


if __name__ == "__main__":
    sys.exit(main())
