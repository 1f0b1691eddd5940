"""Try compressors on an app, a tensor or a model: ``python -m fl_lowrank``.

::

    python -m fl_lowrank compare ./my-app            an app with and without compression
    python -m fl_lowrank --shape 1024,1024           all compressors on that shape
    python -m fl_lowrank update.npy                  rate and distortion on a tensor
    python -m fl_lowrank model.pt --key fc.weight    ... on one tensor of a file
    python -m fl_lowrank --model update.pt --uplink "topk(fraction=0.01) >> natural()"
    python -m fl_lowrank --model update.pt --bandwidth 20Mbit    transfer times
"""

from __future__ import annotations

import argparse
import math
import os
import sys
from collections.abc import Iterator, Sequence
from importlib import import_module

import torch
from torch import Tensor

from .errors import CompressionError, InputError
from .model.codec import layout_of
from .parsing import command
from .parsing.numbers import parse_int, parse_number_list
from .parsing.patterns import check_rules
from .parsing.rules import parse
from .rng import stream
from .runtime.system import escape_unencodable_output
from .runtime.version import VERSION
from .tools.report import (
    Progress,
    catalogue,
    expected,
    is_mask,
    largest,
    measure,
    method_lines,
    model_report,
    paragraph,
    rate_table,
    read_model,
    read_tensors,
    transfer_table,
    transfers,
)
from .tools.report.arrays import MAX_ENTRIES
from .types import Shape
from .wire.payloads import TensorLayout

_DESCRIPTION = """\
fl-lowrank compare ./my-app
  Run an unchanged Flower app with and without compression, and show what it
  saves and what it loses. See 'fl-lowrank compare --help'.

fl-lowrank [options] [file]
  Compare the size, error and speed of compressors on a tensor or on a model
  update, without training. With no arguments, list all compressors with their
  error guarantees and their sizes on a random Gaussian tensor."""


def _shape(text: str) -> Shape:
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


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="fl-lowrank",
        usage="%(prog)s compare [options] [app]\n       %(prog)s [options] [file]",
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


def _selected_specs(options: argparse.Namespace, every_rate: bool) -> list[str]:
    texts = [*(options.compressor or catalogue(every_rate)), *options.add]
    for text in texts:
        parse(text)  # report invalid spec strings before measuring anything
    return texts


def _show_shape(options: argparse.Namespace) -> Iterator[str]:
    methods = _selected_specs(options, every_rate=False)
    x = stream(0, "shape").normal(*options.shape)
    yield f"Gaussian tensor, float32, shape {options.shape}: {4 * x.numel():,} bytes\n"
    rows = (measure(c, x) for c in methods)
    yield from method_lines(rows, [expected(c, x) for c in methods])


def _show_file(options: argparse.Namespace) -> Iterator[str]:
    tensors, _ = read_model(options.file)
    if options.key is None:
        tensors = {name: x for name, x in tensors.items() if not is_mask(x)}
    elif options.key not in tensors:
        tensors = read_tensors(options.file)
    name, x = largest(tensors, options.key)
    if not bool(torch.isfinite(x).all()):
        msg = f"report: expected finite numbers in {name!r}, found NaN or infinity"
        raise InputError(msg)
    methods = _selected_specs(options, every_rate=True)
    with Progress(f"measuring {name}") as progress:
        rows = [measure(c, x, options.repeats) for c in progress.over(methods)]
    dtype = str(x.dtype).removeprefix("torch.")
    title = f"{name}: {dtype}, shape {tuple(x.shape)}, {x.nbytes:,} bytes"
    note = (
        "bits: bits per entry. NMSE: normalized squared error. enc ms, dec ms: "
        "encoding and decoding time. x bound: size relative to the Gaussian "
        "rate-distortion bound of (d/2) log2(1/NMSE) bits for d entries; below 1 if "
        "the compressor exploits structure in the tensor."
    )
    yield f"{title}\n\n{rate_table(rows)}\n\n{paragraph(note)}"


def _show_model(options: argparse.Namespace) -> Iterator[str]:
    path = options.model or options.file
    if not path:
        with Progress("encoding"):
            report = model_report({"tensor": options.shape}, options.uplink)
        yield f"{paragraph(options.uplink)}\n\n{report}"
        return

    tensors, left = read_model(path)
    for warning in check_rules("--uplink", options.uplink, tensors):
        print(warning, file=sys.stderr)
    masks = {name: x for name, x in tensors.items() if is_mask(x)}
    model: dict[str, Tensor | TensorLayout] = {**tensors}
    if options.gaussian:
        model = {**layout_of(tensors), **masks}
    if options.bandwidth:
        methods = _selected_specs(options, every_rate=False)
        with Progress("measuring") as progress:
            texts = progress.over(methods)
            rows = transfers(model, texts, options.bandwidth, options.repeats)
        parts = [transfer_table(rows)]
    else:
        with Progress("encoding"):
            report = model_report(model, options.uplink)
        parts = [paragraph(options.uplink), str(report)]
    if masks:
        names = ", ".join(map(repr, masks))
        text = f"Sent losslessly, as masks with infinite values: {names}."
        parts.append(paragraph(text))
    if left:
        names = ", ".join(f"{name} ({size} tensors)" for name, size in left.items())
        text = f"Ignored, since not part of the model: {names}."
        parts.append(paragraph(text))
    yield "\n\n".join(parts)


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


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the table that the arguments select, and return the exit code."""
    escape_unencodable_output()
    arguments = sys.argv[1:] if arguments is None else arguments
    if arguments and arguments[0] == "compare":  # a higher layer, which needs Flower
        return int(import_module("fl_lowrank.compare.command").main(arguments[1:]))
    parser = _parser()
    options = parser.parse_args(command.normalize_flags(arguments))
    show = _show_file if options.file else _show_shape
    if _wants_model_report(parser, options):
        show = _show_model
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
