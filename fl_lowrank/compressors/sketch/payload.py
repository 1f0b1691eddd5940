"""The payload format of sketches: construction, validation, summation and decoding."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from ...errors import WireError
from ...types import Coding, Field, Kind, Payload, Shape
from ..common import require_valid, scale_by_power_of_two
from .peeling import SUB_TABLES, build_cells, estimate_by_median, hash_positions, peel

SKETCH = Kind(
    21,
    "sketch",
    ("head", "support", "cells", "stash", "stashed"),
    (Coding.VARINTS, Coding.INDICES, Coding.SYMBOLS, Coding.INDICES, Coding.SYMBOLS),
)

_EXPONENTS = range(-1200, 1100)  # exceeds the range of float64, including subnormals


@dataclass(frozen=True)
class Recovered:
    """Values recovered from a sketch, by position.

    Positions may repeat. The values at ``unpeeled`` are not exact.
    """

    positions: Tensor
    numbers: Tensor  # float64
    unpeeled: Tensor
    rounds: int

    def dense(self, numel: int) -> Tensor:
        """Accumulate the values into a dense vector of ``numel`` entries."""
        out = torch.zeros(numel, dtype=torch.float64, device=self.numbers.device)
        return out.index_add_(0, self.positions, self.numbers)


@dataclass(frozen=True)
class SketchFields:
    """The fields of a sketch, either of one message or of a sum of messages.

    Attributes
    ----------
    numel : int
        Number of entries of the tensor. If this equals the number of cells, each entry
        has a separate cell, and ``support`` and ``stash`` are empty.
    seed, exponent : int
        Seed of the hash; exponent of the unit ``2^exponent`` of the integers.
    support : Tensor
        Sorted positions of the entries that are stored in the cells.
    cells : Tensor
        int64. The number of cells is a multiple of three, or equals ``numel``.
    stash, stashed : Tensor
        Positions and integer values of the entries sent outside the cells.
    """

    numel: int
    seed: int
    exponent: int
    support: Tensor
    cells: Tensor
    stash: Tensor
    stashed: Tensor

    @classmethod
    def of(
        cls,
        positions: Tensor,
        values: Tensor,
        numel: int,
        num_cells: int,
        seed: int,
        exponent: int,
    ) -> SketchFields:
        """Hash integers into cells, moving any that cannot be peeled to the stash."""
        none = positions[:0]
        if num_cells == numel:
            cells = torch.zeros(numel, dtype=torch.int64, device=values.device)
            cells[positions] = values
            return cls(numel, seed, exponent, none, cells, none, none)
        edges = hash_positions(positions, num_cells, seed)
        cells = build_cells(edges, values, num_cells)
        left = peel(edges, cells).left
        if not left.numel():
            return cls(numel, seed, exponent, positions, cells, none, none)
        cells -= build_cells(edges.rows(left), values[left], num_cells)
        in_cells = torch.ones_like(positions, dtype=torch.bool)
        in_cells[left] = False
        stash, stashed = positions[left], values[left]
        return cls(numel, seed, exponent, positions[in_cells], cells, stash, stashed)

    @classmethod
    def read(cls, payload: Payload) -> SketchFields:
        """Read a sketch payload; raise `WireError` if its fields are inconsistent."""
        if payload.kind != SKETCH:
            msg = (
                "sketch: expected a payload of sketch(...), found "
                f"{payload.kind.name}; exclude it from the sum"
            )
            raise WireError(msg)
        head, (support, cells, stash, stashed) = (
            payload.tensor("head"),
            map(payload.tensor, SKETCH.fields[1:]),
        )
        require_valid(
            head.numel() == 2 and int(head[0]) >= 0, payload, "no seed and exponent"
        )
        seed, exponent = int(head[0]), int(head[1])
        require_valid(exponent in _EXPONENTS, payload, f"exponent {exponent}")
        numel, count = payload.numel, cells.numel()
        hashes = 0 < count < numel and count % SUB_TABLES == 0
        direct = count == numel and not support.numel() and not stash.numel()
        require_valid(hashes or direct, payload, f"{count} cells")
        require_valid(
            stash.numel() == stashed.numel(),
            payload,
            f"{stash.numel()} positions for {stashed.numel()} stashed values",
        )
        device = cells.device
        support, stash, stashed = (
            support.to(device),
            stash.to(device),
            stashed.to(device),
        )
        return cls(numel, seed, exponent, support, cells, stash, stashed)

    def payload(self, shape: Shape, dtype: torch.dtype) -> Payload:
        """Build a payload from the fields."""
        fields = {
            "head": Field(Coding.VARINTS, torch.tensor([self.seed, self.exponent])),
            "support": Field(Coding.INDICES, self.support),
            "cells": Field(Coding.SYMBOLS, self.cells),
            "stash": Field(Coding.INDICES, self.stash),
            "stashed": Field(Coding.SYMBOLS, self.stashed),
        }
        return Payload(SKETCH, shape, dtype, fields)

    @property
    def peak(self) -> int:
        """The largest magnitude among the cells and the stashed values."""
        ends = [v.aminmax() for v in (self.cells, self.stashed) if v.numel()]
        return max((abs(int(v)) for pair in ends for v in pair), default=0)

    def in_units_of(self, exponent: int, values: Tensor) -> Tensor:
        """Rescale cells or stashed integers to the equal or finer unit 2^exponent."""
        return values << min(max(self.exponent - exponent, 0), 62)

    def recover(self, *, guess: bool = False) -> Recovered:
        """Peel the cells and append the stash.

        Entries that cannot be peeled are 0, or are estimated if ``guess`` is set.

        Raises
        ------
        WireError
            If a cell is nonzero after all its entries have been removed.
        """
        if self.cells.numel() == self.numel:
            positions = torch.arange(self.numel, device=self.cells.device)
            unit = scale_by_power_of_two(self.cells.to(torch.float64), self.exponent)
            return Recovered(positions, unit, positions[:0], 0)
        edges = hash_positions(self.support, self.cells.numel(), self.seed)
        peeling = peel(edges, self.cells)
        if bool(((peeling.rest != 0) & (peeling.load == 0)).any()):
            msg = (
                "sketch: the cells contain entries that are not in the declared "
                "support; the message is corrupted or was encoded incorrectly"
            )
            raise WireError(msg)
        values = peeling.values
        if guess:
            values[peeling.left] = estimate_by_median(
                edges.rows(peeling.left), peeling.rest
            )
        integers = torch.cat((values, self.stashed))
        return Recovered(
            torch.cat((self.support, self.stash)),
            scale_by_power_of_two(integers.to(torch.float64), self.exponent),
            self.support[peeling.left],
            peeling.rounds,
        )


def sum_sketches(payloads: Sequence[Payload]) -> Payload:
    """Sum sketch payloads exactly, as integers in the finest of their units.

    Raises
    ------
    WireError
        If the seeds or numbers of cells differ, or if the sum could overflow 64 bits.
    """
    parts = [SketchFields.read(payload) for payload in payloads]
    first = parts[0]
    for i, part in enumerate(parts):
        found = part.seed, part.cells.numel()
        if found != (first.seed, first.cells.numel()):
            msg = (
                f"add: payload 0 has seed {first.seed} and {first.cells.numel()} "
                f"cells, payload {i} seed {found[0]} and {found[1]} cells; all "
                "sketches in a sum must use the same settings"
            )
            raise WireError(msg)
    peaks = [part.peak for part in parts]
    scales = [part.exponent for part, peak in zip(parts, peaks, strict=True) if peak]
    finest = min(scales, default=0)
    reaches = [
        peak << max(part.exponent - finest, 0)
        for part, peak in zip(parts, peaks, strict=True)
    ]
    if sum(reaches) >= 1 << 63:
        widest = reaches.index(max(reaches))
        msg = (
            f"add: payload {widest} reaches 2^{peaks[widest].bit_length()} units of "
            f"2^{parts[widest].exponent}, which overflows 64 bits in the common unit "
            f"2^{finest}; exclude this payload from the sum"
        )
        raise WireError(msg)
    device = first.cells.device
    cells = torch.zeros_like(first.cells)
    in_support = torch.zeros(first.numel, dtype=torch.bool, device=device)
    for part in parts:
        cells += part.in_units_of(finest, part.cells).to(device)
        in_support[part.support.to(device)] = True
    rescaled = [part.in_units_of(finest, part.stashed).to(device) for part in parts]
    positions = torch.cat([part.stash.to(device) for part in parts])
    stash, place = torch.unique(positions, return_inverse=True)
    stashed = torch.zeros_like(stash).index_add_(0, place, torch.cat(rescaled))
    support = in_support.nonzero().reshape(-1)
    total = SketchFields(
        first.numel, first.seed, finest, support, cells, stash, stashed
    )
    return total.payload(payloads[0].shape, payloads[0].dtype)
