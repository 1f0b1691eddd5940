"""The tables that the command ``fl-lowrank`` prints for its parsed options."""

import argparse
import sys
from collections.abc import Iterator

import torch
from torch import Tensor

from ..errors import InputError
from ..model.codec import layout_of
from ..parsing.patterns import check_rules
from ..parsing.rules import parse
from ..rng import stream
from ..wire.payloads import TensorLayout
from .report import (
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


def _selected_specs(options: argparse.Namespace, every_rate: bool) -> list[str]:
    texts = [*(options.compressor or catalogue(every_rate)), *options.add]
    for text in texts:
        parse(text)  # report invalid spec strings before measuring anything
    return texts


def show_shape(options: argparse.Namespace) -> Iterator[str]:
    """Yield the table of compressors on a random tensor."""
    methods = _selected_specs(options, every_rate=False)
    x = stream(0, "shape").normal(*options.shape)
    yield f"Gaussian tensor, float32, shape {options.shape}: {4 * x.numel():,} bytes\n"
    rows = (measure(c, x) for c in methods)
    yield from method_lines(rows, [expected(c, x) for c in methods])


def show_file(options: argparse.Namespace) -> Iterator[str]:
    """Yield the rate-distortion table for one tensor of a file."""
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


def show_model(options: argparse.Namespace) -> Iterator[str]:
    """Yield the sizes of a model's tensors, or the model's transfer times."""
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
