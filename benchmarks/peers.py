"""The library's quantizers against those of other libraries, on the same input.

Run ``pip install -e '.[peers]'``, then ``python -m benchmarks.peers``. Gaussian values
are encoded to bytes and decoded on one thread. Times are CPU times summed over all
threads, the best of several repetitions, relative to ``torch.topk`` of 1% of the
magnitudes in the same run. Codecs that fail are reported and skipped. PyTorch's
PowerSGD hook produces no bytes, so its time covers compression, an all-reduce within
one process, and decompression. A second table compares the decoded values of ``nf4``
with those of bitsandbytes.

``--streams`` compares the default codec with NNCodec instead, on real updates. NNCodec
pins NumPy 1 but runs on NumPy 2, so install it with ``pip install --no-deps nncodec``.
"""

import argparse
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from typing import Any

import torch
import torch.distributed as dist
from rich.console import Console
from rich.table import Table
from torch import Tensor

import fl_lowrank as fll
from benchmarks.speed import time_round_robin
from benchmarks.tasks.updates import gaussian
from benchmarks.tools.streams import compare_streams
from fl_lowrank.tools.report.measuring import nmse

#: The NF4 spec strings, by whether the scales are quantized too.
NF4 = {False: "nf4()", True: "nf4(double_quant=true)"}
OURS = (
    "uniform(bits=8)",
    "uniform(bits=8, block=4096)",
    *NF4.values(),
    "ecsq(nmse=0.0001)",
    "ecsq(nmse=0.1)",
    "powersgd(rank=4)",
)
RANK = 4


@dataclass(frozen=True)
class Codec:
    """An encoder and a decoder; ``decode`` is None if ``encode`` does both."""

    name: str
    encode: Callable[[], Any]
    decode: Callable[[Any], Tensor] | None
    size: Callable[[Any], int]


def ours(x: Tensor) -> Iterator[Codec]:
    """Yield this library's compressors."""
    for text in OURS:
        compressor = fll.parse(text)
        state = compressor.init(tuple(x.shape))

        def encode(
            compressor: fll.Compressor = compressor, state: Any = state
        ) -> bytes:
            return fll.pack(compressor.encode(x, state, fll.rng.stream(1))[0])

        yield Codec(text, encode, lambda data: fll.decode(fll.unpack(data)), len)


def hivemind(x: Tensor) -> Iterator[Codec]:
    """Yield the 8-bit quantizers that hivemind uses for averaging."""
    from hivemind.compression import deserialize_torch_tensor, serialize_torch_tensor
    from hivemind.proto.runtime_pb2 import CompressionType
    from hivemind.proto.runtime_pb2 import Tensor as Message

    for kind in ("UNIFORM_8BIT", "QUANTILE_8BIT", "BLOCKWISE_8BIT"):

        def encode(kind: str = kind) -> bytes:
            message = serialize_torch_tensor(x, CompressionType.Value(kind))
            return bytes(message.SerializeToString())

        def decode(data: bytes) -> Tensor:
            found: Tensor = deserialize_torch_tensor(Message.FromString(data))
            return found

        yield Codec(f"hivemind {kind}", encode, decode, len)


def bitsandbytes(x: Tensor) -> Iterator[Codec]:
    """Yield the blockwise quantizer of bitsandbytes, which outputs tensors."""
    from bitsandbytes.functional import dequantize_blockwise, quantize_blockwise

    def decode(found: Any) -> Tensor:
        out: Tensor = dequantize_blockwise(*found)
        return out

    def size(found: Any) -> int:
        return int(found[0].nbytes + found[1].absmax.nbytes)

    yield Codec("bitsandbytes blockwise", partial(quantize_blockwise, x), decode, size)


def bitsandbytes_nf4(x: Tensor) -> Iterator[Codec]:
    """Yield the NF4 quantizer of bitsandbytes, in the order of `NF4`."""
    from bitsandbytes.functional import dequantize_4bit, quantize_4bit

    def size(found: Any) -> int:
        codes, state = found
        tensors = [codes, state.absmax]
        if state.nested:
            tensors += [state.offset, state.state2.absmax]
        return sum(tensor.nbytes for tensor in tensors)

    for double_quant in NF4:
        settings = {"blocksize": 64, "compress_statistics": double_quant}
        yield Codec(
            "bitsandbytes NF4" + ", double quantization" * double_quant,
            partial(quantize_4bit, x, quant_type="nf4", **settings),
            lambda found: dequantize_4bit(*found),
            size,
        )


class Bucket:
    """A stand-in for DDP's gradient bucket, holding one matrix."""

    def __init__(self, x: Tensor) -> None:
        self.x = x
        self.flat = x.clone().reshape(-1)

    def buffer(self) -> Tensor:
        """All gradients as a vector, which the hook overwrites."""
        return self.flat

    def gradients(self) -> list[Tensor]:
        """Return views of the gradients."""
        return [self.flat.view(self.x.shape)]

    def index(self) -> int:
        """Return the index of this bucket."""
        return 0

    def is_last(self) -> bool:
        """Whether no bucket follows."""
        return True


def powersgd_hook(x: Tensor) -> Iterator[Codec]:
    """Yield PyTorch's PowerSGD hook for DDP, in a group of one process."""
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as hooks

    if not dist.is_initialized():
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    state = hooks.PowerSGDState(
        None, RANK, start_powerSGD_iter=2, use_error_feedback=False
    )
    state.iter = 2

    def both() -> Tensor:
        found: Tensor = hooks.powerSGD_hook(state, Bucket(x)).wait()
        return found.view(x.shape)

    yield Codec(
        f"torch powerSGD_hook, rank {RANK}",
        both,
        None,
        lambda _: RANK * sum(x.shape) * x.element_size(),
    )


PEERS = (ours, hivemind, bitsandbytes, bitsandbytes_nf4, powersgd_hook)


def measure(x: Tensor, turns: int, console: Console) -> Table:
    """Time all codecs round-robin, and return the table."""
    magnitude = x.abs().reshape(-1)
    k = max(x.numel() // 100, 1)
    actions: dict[str, Callable[[], object]] = {
        "unit": lambda: torch.topk(magnitude, k, sorted=False)
    }
    found = {}
    for peer in PEERS:
        try:
            codecs = list(peer(x))
        except ImportError as error:
            console.print(f"skipped: {peer.__name__}: {error}")
            continue
        for codec in codecs:
            try:
                data = codec.encode()
                actions[f"encode {codec.name}"] = codec.encode
                found[codec.name] = (codec.size(data), math.nan)
                y = codec.decode(data) if codec.decode else data
            except Exception as error:  # the libraries' versions may be incompatible
                console.print(f"{codec.name} failed: {error!r}")
                continue
            found[codec.name] = (codec.size(data), nmse(x, y.reshape(x.shape)))
            if codec.decode:
                actions[f"decode {codec.name}"] = partial(codec.decode, data)
    best = time_round_robin(actions, turns)
    table = Table(
        title=f"{x.numel():,} entries; torch.topk of 1%: {best['unit']:.0f} ms"
    )
    table.add_column("Codec")
    for column in (
        "Encode /\ntorch.topk",
        "Decode /\ntorch.topk",
        "Bits per\nentry",
        "NMSE",
    ):
        table.add_column(column, justify="right")
    for name, (size, error) in found.items():
        decode = best.get(f"decode {name}", math.nan) / best["unit"]
        table.add_row(
            name,
            f"{best[f'encode {name}'] / best['unit']:.2f}",
            "" if math.isnan(decode) else f"{decode:.2f}",
            f"{8 * size / x.numel():.2f}",
            f"{error:.2g}",
        )
    return table


def compare_nf4(x: Tensor) -> Table:
    """Return a table of the values, errors and sizes of both NF4 implementations."""
    table = Table("Codec", title="NF4 against bitsandbytes")
    for column in ("Bytes", "NMSE", "Equal\nvalues", "NMSE of the\ndifference"):
        table.add_column(column, justify="right")
    own = [codec for codec in ours(x) if codec.name in NF4.values()]
    for pair in zip(bitsandbytes_nf4(x), own, strict=True):
        reference = None
        for codec in pair:
            assert codec.decode is not None
            data = codec.encode()
            y = codec.decode(data)
            row = [codec.name, f"{codec.size(data):,}", f"{nmse(x, y):.6f}"]
            if reference is not None:
                equal = int((y == reference).sum()) / x.numel()
                row += [f"{equal:.5%}", f"{nmse(reference, y):.2g}"]
            table.add_row(*row)
            reference = y
    return table


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the tables, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.peers",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--side",
        type=int,
        default=3317,
        help="number of rows and of columns of the matrix",
    )
    parser.add_argument(
        "--turns",
        type=int,
        default=3,
        help="number of repetitions; the fastest one is reported",
    )
    parser.add_argument(
        "--streams", action="store_true", help="compare with NNCodec; takes minutes"
    )
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    console = Console(width=None if sys.stdout.isatty() else 100)
    if options.streams:
        if find_spec("nncodec") is None:
            parser.error("expected NNCodec, found none; pip install --no-deps nncodec")
        console.print(compare_streams())
        return 0
    x = gaussian(options.side**2).view(options.side, options.side)
    console.print(measure(x, options.turns, console))
    with suppress(ImportError):  # which `measure` has reported
        console.print(compare_nf4(x))
    return 0


if __name__ == "__main__":
    sys.exit(main())
