"""The palette is lossless, and makes tensors with few distinct values small."""

from dataclasses import replace

import pytest
import torch
from torch import Tensor

from fl_lowrank.compressors import decoders
from fl_lowrank.errors import WireError
from fl_lowrank.model.palette import PALETTE, Palette
from fl_lowrank.rng import Rng
from fl_lowrank.types import Coding, Field, Payload
from fl_lowrank.wire.framing import Reader
from fl_lowrank.wire.payloads import TensorLayout, pack_body, unpack_body


def draw_levels(count: int, size: int = 4096) -> Tensor:
    return torch.randperm(size, generator=torch.Generator().manual_seed(0)) % count


def encode(x: Tensor) -> Payload:
    """Return a tensor's payload, after checking that every bit survives the wire."""
    payload, _ = Palette().encode(x, {}, Rng(0))
    reader, layout = Reader(pack_body(payload)), TensorLayout(tuple(x.shape), x.dtype)
    decoded = decoders.decode(unpack_body(reader, decoders.KINDS, layout))
    assert (decoded.shape, decoded.dtype) == (x.shape, x.dtype)
    assert decoded.numpy().tobytes() == x.numpy().tobytes()
    return payload


@pytest.mark.parametrize(
    "dtype", ["float16", "float32", "float64", "int8", "uint8", "int64", "bool"]
)
def test_a_transposed_matrix_of_signs_is_exact(dtype: str) -> None:
    signs = (draw_levels(3) - 1).to(getattr(torch, dtype))
    assert encode(signs.reshape(32, -1).T).kind == PALETTE


def test_negative_zero_keeps_its_sign() -> None:
    assert encode(torch.tensor([0.0, -0.0])[draw_levels(2)]).count("levels") == 2


@pytest.mark.parametrize("bits", [0, 1, 2, 4])
def test_an_entry_costs_the_bits_of_its_index(bits: int) -> None:
    x = draw_levels(2**bits) / 7
    indices, levels, headers = len(x) * bits / 8, 4 * 2**bits, 32
    assert len(pack_body(encode(x))) <= indices + levels + headers


def test_a_value_that_occurs_once_in_a_large_tensor_is_kept() -> None:
    x = draw_levels(2, 300_000).float()
    x[123_457] = 0.5
    encode(x)


@pytest.mark.parametrize(
    ("dtype", "size", "most"),
    [(torch.float32, 4096, 256), (torch.uint8, 4096, 16), (torch.float32, 40, 10)],
)
def test_more_values_are_sent_densely(dtype: torch.dtype, size: int, most: int) -> None:
    assert encode(draw_levels(most, size).to(dtype)).kind == PALETTE
    assert encode(draw_levels(most + 1, size).to(dtype)).kind != PALETTE


@pytest.mark.parametrize("shape", [(), (0,), (3, 5)])
def test_a_tiny_tensor_is_sent_densely(shape: tuple[int, ...]) -> None:
    assert encode(torch.ones(shape)).kind != PALETTE


@pytest.mark.parametrize("codes", [[2] * 64, [-1] * 64, [0] * 63])
def test_codes_that_do_not_fit_are_rejected(codes: list[int]) -> None:
    payload = encode(draw_levels(2, 64).float())
    fields = {**payload.fields, "codes": Field(Coding.SYMBOLS, torch.tensor(codes))}
    with pytest.raises(WireError, match="for 2 values"):
        Palette.decode(replace(payload, fields=fields))
