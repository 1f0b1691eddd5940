"""The compressor families that are compared, and the search for their parameters."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank.compressors.sketch.payload import SketchFields
from fl_lowrank.compressors.sketch.peeling import (
    SUB_TABLES,
    build_cells,
    hash_positions,
)
from fl_lowrank.wire.payloads import layout_of

from .sampling import NUM_TURNS

type Tensors = dict[str, Tensor]

_FIT_STEPS = 10


class Codec(Protocol):
    """Converts tensors to bytes and back."""

    def encode(self, tensors: Tensors, turn: int) -> bytes:
        """Encode the tensors of snapshot `turn`, counted from 1."""
        ...

    def decode(self, data: bytes, like: Tensors) -> Tensors:
        """Read the tensors of a message."""
        ...


@dataclass(frozen=True)
class SpecCodec:
    """A codec given by a spec string, as `Compressed` accepts it.

    The spec string may contain schedules; each snapshot counts as one round.
    """

    text: str

    def encode(self, tensors: Tensors, turn: int) -> bytes:
        """See `Codec`."""
        codec = fll.ModelCodec(fll.parse_scheduled(self.text).at(turn))
        return codec.encode(tensors, {}, fll.rng.stream(0, turn))[0]

    def decode(self, data: bytes, like: Tensors) -> Tensors:
        """See `Codec`."""
        return fll.ModelCodec.decode(data, layout_of(like))


@dataclass(frozen=True)
class CountSketch:
    """A count sketch of all entries, from which the entries are estimated.

    `share` is the number of cells per entry. Entries are quantized so that the largest
    one has `bits` bits.
    """

    share: float
    bits: int = 8

    def __str__(self) -> str:
        return f"{self.share:.4g} cells per entry"

    def encode(self, tensors: Tensors, turn: int) -> bytes:
        """See `Codec`."""
        flat = torch.cat([x.reshape(-1) for x in tensors.values()]).double()
        exponent = math.frexp(float(flat.abs().max()))[1] - self.bits
        integers = (flat * 2.0**-exponent).round().to(torch.int64)
        count = SUB_TABLES * max(round(self.share * len(flat) / SUB_TABLES), 1)
        places = torch.arange(len(flat))
        cells = build_cells(hash_positions(places, count, turn), integers, count)
        none = places[:0]
        sketch = SketchFields(len(flat), turn, exponent, places, cells, none, none)
        return fll.pack(sketch.payload((len(flat),), torch.float32))

    def decode(self, data: bytes, like: Tensors) -> Tensors:
        """See `Codec`."""
        sizes = [x.numel() for x in like.values()]
        parts = fll.peel(fll.unpack(data)).values.float().split(sizes)
        return {
            name: part.view_as(x)
            for (name, x), part in zip(like.items(), parts, strict=True)
        }


@dataclass(frozen=True)
class MomentFamily:
    """A family of compressors with one parameter, from `least` to `most`.

    `make` builds the codec for a parameter value; larger values give larger messages.
    """

    make: Callable[[float], Codec]
    least: float
    most: float


def _scheduled(mean: float) -> Codec:
    """Keep more entries in later snapshots: later gradients have fewer large ones."""
    ends = f"{mean / 2:.5g}, {mean * 3 / 2:.5g}"
    return SpecCodec(f"topk(fraction=linear({ends}, rounds={NUM_TURNS}))")


METHODS = {
    "quantisation": MomentFamily(
        lambda x: SpecCodec(f"ecsq(nmse={1 / x:.5g})"), 1.001, 1e5
    ),
    "sparsification": MomentFamily(
        lambda x: SpecCodec(f"topk(fraction={x:.5g})"), 1e-4, 0.6
    ),
    "scheduled sparsification": MomentFamily(_scheduled, 1e-4, 0.6),
    "sketch": MomentFamily(CountSketch, 1e-4, 0.99),
    "sketch, sparsified": MomentFamily(
        lambda x: SpecCodec(f"sketch(fraction={x:.5g}, bits=12)"), 1e-4, 0.6
    ),
    "factorisation": MomentFamily(
        lambda x: SpecCodec(f"svd(ratio={x:.5g}) >> uniform(bits=6)"), 1e-4, 1.0
    ),
}


def fit(method: MomentFamily, tensors: Tensors, compression: float) -> Codec:
    """Find, by bisection, the most accurate codec that reaches a compression ratio."""
    wanted = 4 * sum(x.numel() for x in tensors.values()) / compression
    turn = (NUM_TURNS + 1) // 2  # when a schedule is at its mean
    low, high = math.log(method.least), math.log(method.most)
    for _ in range(_FIT_STEPS):
        middle = (low + high) / 2
        size = len(method.make(math.exp(middle)).encode(tensors, turn))
        low, high = (middle, high) if size <= wanted else (low, middle)
    return method.make(math.exp(low))
