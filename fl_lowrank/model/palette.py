"""Lossless coding of a tensor with few distinct values, such as a mask or signs.

The payload holds the distinct values, and an entropy-coded index for each entry.
"""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ..compressors.common import cast_and_reshape, require_valid
from ..compressors.dense import Identity
from ..rng import Rng
from ..sampling import find_levels
from ..types import Coding, Field, Kind, Payload, State

PALETTE = Kind.named("palette", levels=Coding.RAW, codes=Coding.SYMBOLS)

_MAX_LEVELS = 256
#: Bytes with more values, such as text or 8-bit weights, would hardly shrink.
_MAX_BYTE_LEVELS = 16
_MIN_BYTES = 64  # smaller tensors cannot pay for the second field
_SAME_WIDTH = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


@dataclass(frozen=True)
class Palette(Identity):
    """`Identity` for receivers that can read a palette; it has no spec string."""

    kind: ClassVar[Kind] = PALETTE

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Encode with a palette if there are few values, and densely otherwise."""
        dense, _ = Identity().encode(x, state, rng)
        most = _MAX_LEVELS if x.itemsize > 1 else _MAX_BYTE_LEVELS
        if x.nbytes < _MIN_BYTES:
            return dense, state
        # Compare bit patterns, which tell 0.0 from -0.0.
        bits = dense.tensor("values").contiguous().view(_SAME_WIDTH[x.itemsize]).cpu()
        found = find_levels(bits.numpy(), min(most, len(bits) // 4))
        if found is None:
            return dense, state
        levels = torch.from_numpy(found)
        fields = {
            "levels": Field(Coding.RAW, levels.view(x.dtype)),
            "codes": Field(Coding.SYMBOLS, torch.searchsorted(levels, bits)),
        }
        return Payload(PALETTE, tuple(x.shape), x.dtype, fields), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Look up the value of each entry."""
        levels, (low, high) = payload.tensor("levels"), payload.bounds("codes")
        is_complete = payload.count("codes") == payload.numel
        is_valid = is_complete and low >= 0 and high < len(levels)
        require_valid(is_valid, payload, f"codes up to {high} for {len(levels)} values")
        return cast_and_reshape(payload, levels[payload.tensor("codes").long()])
