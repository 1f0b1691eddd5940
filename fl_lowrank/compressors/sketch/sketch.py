"""Homomorphic compression: a count sketch of the largest entries.

A message holds the positions of its nonzero entries and R cells. Each entry is added,
with a sign, to three cells (see `peeling`). Messages can be summed without decoding, by
taking the union of the positions and the sum of the cells. The sum is then decoded
once, by peeling. Cells are integer multiples of ``2^exponent``, so the result is
exactly the sum of the individually decoded messages.

*The scale* needs no coordination: each message uses the exponent that gives its largest
entry ``bits`` bits. `Sketch.add` converts all cells to the finest exponent by a left
shift, which is exact within 63 bits.

*The number of cells* must be the same in all messages of a sum, and is chosen before
the size u of their union is known: R = 1.3 u + 64, where ``capacity`` is the expected u
as a fraction of the d entries. The receiver learns u from each sum, so it can set the
next round's capacity, for example 10% above the last u/d. For the first round, n
clients with independent updates together keep a fraction ``1 - (1 - fraction)^n`` of
the entries; correlated updates keep fewer. If u is too large for R, decoding raises
`SketchError` with the required capacity, and `peel` still returns the entries that can
be recovered.

*The hash* must be the same in all messages of a sum, so its seed is a parameter. A
fixed seed is fine, because the positions do not depend on it, and only the seed and the
positions determine whether peeling succeeds. Peeling fails for about 2% of position
sets at u near 100 and 0.4% at 1,000, and failed in none of 100 trials at 10,000. The
same set fails every time, so change the seed if that happens. A malicious sender can
choose positions that fail for a known seed; the sum is then rejected, as are
inconsistent messages.

A single message can always be decoded. Entries that cannot be peeled are sent outside
the cells in a *stash*, which is also summed and is nearly always empty. If R would
reach the size of the tensor, each entry gets a separate cell, and every sum can be
decoded.

Wire cost: the positions and R cells, entropy coded. Sending positions and values at the
same precision (``topk``) is always smaller. Sketches are meant for aggregation by a
party that does not decode, such as a switch or a relay. The positions are not hidden,
even if the cells are masked, so sketches do not enable secure aggregation. A message
takes 1.3 to 2.1 times the bytes of ``topk`` (``python -m benchmarks.sketch``).

References
----------
H. Li, Y. Xu et al., "Accelerating Distributed Deep Learning using Lossless Homomorphic
Compression", 2024, arXiv 2402.07529: index set and count
sketch. I. A. Maslov, I. V. Polyakov, "A comparison of methods for compressing tensors
of optimizer moments in distributed training of large language models" (in Russian):
homomorphic compression is weak for few hosts.

Differences: the cells are integers instead of floats, whose sums are inexact and whose
last bit the paper's code overwrites. Positions are coded near their entropy and merged
by OR. The largest entries are selected. See `peeling` for the hash.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import SettingError
from ...numerics.entries import largest, largest_magnitude
from ...numerics.partial_sums import Addend
from ...rng import Rng
from ...types import (
    Additive,
    Contractive,
    Exact,
    Guarantee,
    Kind,
    Payload,
    Shape,
    State,
    check_input,
)
from ..common import cast_and_reshape, check_keep, keep_count, scale_by_power_of_two
from .payload import SKETCH, SketchFields, sum_sketches
from .peeling import enough_cells
from .sums import Undecoded, recover_all


@dataclass(frozen=True)
class Sketch(Additive):
    """Top-k sparsification as a count sketch that can be summed without decoding.

    Guarantee: ``Contractive(delta)``, where delta is the larger of two bounds. The
    first, ``k/d - k 4^-bits``, is that of ``topk`` minus the rounding of k entries by
    ``2^-bits`` of the largest. The second, ``(1 - 4^-bits) / d``, holds because the
    largest entry is kept and rounding is never worse than dropping an entry. Sums are
    exact. Wire cost: see the module docstring.

    Parameters
    ----------
    fraction : float, optional
        Fraction of the entries to keep, in (0, 1]; rounded up to at least one entry.
    k : int, optional
        Number of entries to keep, instead of ``fraction``.
    capacity : float, optional
        Fraction of the entries that the union of all summed messages may cover, in (0,
        1] and at least ``fraction``. Defaults to ``fraction``, which is enough only if
        all messages keep the same entries.
    bits : int
        Precision of the largest entry in bits, 1 to 32; the cells take one to three
        bits more. With 24, entries as small as 2^-24 of the largest are kept.
    seed : int
        Seed of the hash, in [0, 2^63). Must be the same for all messages of a sum.

    Examples
    --------
    >>> from fl_lowrank import add, decode, rng
    >>> c = Sketch(k=1, capacity=1.0)
    >>> updates = torch.tensor([[3.0, -1.0, 0.5]]), torch.tensor([[1.0, 0.0, 2.0]])
    >>> decode(add([c.encode(x, {}, rng.stream(0))[0] for x in updates]))
    tensor([[3., 0., 2.]])
    """

    name: ClassVar[str] = "sketch"
    example_specs: ClassVar[tuple[str, ...]] = ("sketch(fraction=0.01)",)
    kind: ClassVar[Kind] = SKETCH

    fraction: float | None = None
    k: int | None = None
    capacity: float | None = None
    bits: int = 24
    seed: int = 0

    def __post_init__(self) -> None:
        check_keep(self.name, self.fraction, self.k)
        least = self.fraction or 0.0
        if self.capacity is not None and not (
            0.0 < self.capacity <= 1.0 and self.capacity >= least
        ):
            msg = (
                "sketch: expected a capacity in (0, 1] and at least the fraction "
                f"{least}, found {self.capacity}; set it to the fraction of entries "
                "that all clients of a round keep together"
            )
            raise SettingError(msg)
        if not 1 <= self.bits <= 32:
            msg = f"sketch: expected 1 to 32 bits, found {self.bits}; try bits=24"
            raise SettingError(msg)
        if not 0 <= self.seed < 1 << 63:
            msg = f"sketch: expected a seed in [0, 2^63), found {self.seed}; try seed=0"
            raise SettingError(msg)

    def guarantee(self, shape: Shape) -> Guarantee:
        """Add the errors of ``topk`` and of rounding, which are orthogonal."""
        d = math.prod(shape)
        if not d:
            return Exact()
        k, rounding = keep_count(self.fraction, self.k, d), 4.0**-self.bits
        return Contractive(max(k / d - k * rounding, (1.0 - rounding) / d))

    def num_cells(self, numel: int) -> int:
        """Return the number of cells for a tensor of ``numel`` entries."""
        kept = keep_count(self.fraction, self.k, numel)
        union = max(kept, math.ceil((self.capacity or 0.0) * numel))
        return min(enough_cells(union), numel)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Select by magnitude, round to integers and add them to their cells."""
        del rng
        flat = check_input(self.name, x).reshape(-1)
        kept = largest(flat.abs(), keep_count(self.fraction, self.k, flat.numel()))
        work = flat[kept].to(torch.float64)
        peak = float(largest_magnitude(work))
        exponent = math.frexp(peak)[1] - self.bits if peak > 0.0 else 0
        integers = scale_by_power_of_two(work, -exponent).round().to(torch.int64)
        nonzero = integers != 0
        part = SketchFields.of(
            kept[nonzero],
            integers[nonzero],
            flat.numel(),
            self.num_cells(flat.numel()),
            self.seed,
            exponent,
        )
        return part.payload(tuple(x.shape), x.dtype), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Peel the cells; raise `SketchError` if a sum cannot be fully recovered."""
        found = recover_all(payload)
        return cast_and_reshape(payload, found.dense(payload.numel))

    @staticmethod
    def add(payloads: Sequence[Payload]) -> Payload:
        """Merge the positions and sum the cells on the finest scale."""
        return sum_sketches(payloads)

    @classmethod
    def addend(cls, payload: Payload) -> Addend:
        """Return a term that keeps the sketch undecoded until it has been summed."""
        part = SketchFields.read(payload)
        return Undecoded(payload, (part.seed, part.cells.numel()))


@dataclass(frozen=True)
class Peeled:
    """The values recovered from a sketch by `peel`.

    Attributes
    ----------
    values : Tensor
        float64, in the shape of the tensor. The values are exact except at
        ``unpeeled``, where each is the median of three unbiased estimates.
    unpeeled : Tensor
        Sorted flat indices of the inexact entries; empty if all are exact.
    union : int
        Number of entries in the sketch.
    cells : int
        Number of cells in the sketch.
    rounds : int
        Number of rounds of peeling.
    """

    values: Tensor
    unpeeled: Tensor
    union: int
    cells: int
    rounds: int


def peel(payload: Payload) -> Peeled:
    """Recover as many entries of a sketch as possible, and report the rest.

    Raises
    ------
    WireError
        If the payload is not a sketch, or its fields contradict each other.
    """
    part = SketchFields.read(payload)
    found = part.recover(guess=True)
    return Peeled(
        found.dense(payload.numel).reshape(payload.shape),
        found.unpeeled,
        part.support.numel(),
        part.cells.numel(),
        found.rounds,
    )
