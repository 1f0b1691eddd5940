"""Tests for packed symbols: sizes, backward compatibility and invalid input."""

import math
from collections.abc import Callable, Iterable
from unittest import mock

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

from fl_lowrank.codecs import packed_symbols
from fl_lowrank.codecs.packed_symbols import (
    PackedSymbols,
    add_values,
    encode_packed_symbols,
    read_packed_symbols,
)
from fl_lowrank.codecs.symbols import encode_symbols
from fl_lowrank.codecs.tables import INT64_MAX, INT64_MIN
from fl_lowrank.errors import WireError
from tests.support.symbols import EIGHT_BIT_STREAMS, integers

COUNT = 200_000


@pytest.mark.parametrize("dtype", [pytest.param(torch.int8, id="int8"), torch.int64])
@pytest.mark.parametrize("name", EIGHT_BIT_STREAMS)
def test_size_is_within_2_percent_of_encode_symbols(
    name: str, dtype: torch.dtype
) -> None:
    rng = np.random.default_rng(3)
    drawn = EIGHT_BIT_STREAMS[name](rng, COUNT).astype(np.int64)
    middle = (int(drawn.min()) + int(drawn.max()) + 1) // 2
    symbols = torch.from_numpy(drawn - middle).to(dtype)
    data = encode_packed_symbols(symbols)
    assert len(data) <= 1.02 * len(encode_symbols(symbols)) + 64
    assert torch.equal(integers(read_packed_symbols(data, COUNT)), symbols.long())


@pytest.mark.parametrize("scale", [1, 20])
def test_size_is_within_2_percent_for_heavy_tails(scale: int) -> None:
    drawn = scale * np.random.default_rng(3).standard_cauchy(20_000)
    symbols = torch.from_numpy(np.rint(drawn).astype(np.int64))
    data = encode_packed_symbols(symbols)
    assert len(data) <= 1.02 * len(encode_symbols(symbols)) + 64


@pytest.mark.parametrize("num_rows", [32, 64])
def test_size_is_within_2_percent_for_columns_of_different_scales(
    num_rows: int,
) -> None:
    normal = np.random.default_rng(3).normal(size=(num_rows, 1_000_000 // num_rows))
    normal[:, 4096:] *= 50.0
    symbols = torch.from_numpy(np.rint(normal).astype(np.int64).ravel())
    data = encode_packed_symbols(symbols)
    assert len(data) <= 1.02 * len(encode_symbols(symbols)) + 64


def test_correlated_neighbors_reduce_the_size() -> None:
    """As in real updates, several symbols must share a byte despite some outliers."""
    rng = np.random.default_rng(3)
    scales = 0.4 * np.exp(1.2 * rng.normal(size=(512, 1)))
    drawn = np.rint(scales * rng.normal(size=(512, 64)))
    symbols = torch.from_numpy(drawn.astype(np.int64).ravel())
    data = encode_packed_symbols(symbols)
    assert len(data) < 0.93 * len(encode_symbols(symbols))
    found = read_packed_symbols(data, len(symbols))
    assert torch.equal(integers(found), symbols)


RAMP = torch.arange(1 << 14)


@pytest.mark.parametrize(
    "symbols",
    [
        # The most frequent symbol lies below the core range.
        torch.cat([RAMP % 256, torch.full((65,), -300)]).to(torch.int16),
        INT64_MAX - RAMP % 16,
        INT64_MIN + RAMP % 16,
    ],
    ids=["mode_apart", "highest", "lowest"],
)
def test_extreme_core_ranges_round_trip(symbols: torch.Tensor) -> None:
    found = read_packed_symbols(encode_packed_symbols(symbols), len(symbols))
    assert isinstance(found, PackedSymbols)
    assert torch.equal(found.integers(), symbols.long())


def test_symbols_map_to_dtypes_that_numpy_lacks() -> None:
    symbols = RAMP % 16
    symbols[7] = 300
    found = read_packed_symbols(encode_packed_symbols(symbols), len(symbols))
    assert isinstance(found, PackedSymbols)
    values = found.mapped(lambda k: k.to(torch.bfloat16))
    assert torch.equal(values, symbols.to(torch.bfloat16))


def force_encode(
    values: list[int] | NDArray[np.int64], size: int, coder: int = 0
) -> bytes:
    """Encode as packed symbols, however few, with a core range that starts at 0."""
    core = packed_symbols._Core(0, size, 1)
    return packed_symbols._write(np.array(values, dtype=np.int64), core, coder, 0)


@given(
    st.lists(st.integers(0, 260) | st.integers(INT64_MIN, INT64_MAX), min_size=1),
    st.integers(2, 256),
    st.sampled_from([0, 1]),
)
def test_any_integers_in_cores_of_any_size(
    values: list[int], size: int, coder: int
) -> None:
    found = read_packed_symbols(force_encode(values, size, coder), len(values))
    assert isinstance(found, PackedSymbols)
    assert found.integers().tolist() == values
    low, high = found.bounds
    assert low <= min(values) <= max(values) <= high
    halves = found.values(lambda symbols: symbols.to(torch.float64) / 2)
    expected = torch.tensor([value / 2 for value in values], dtype=torch.float64)
    for count in (1, 2):
        total = torch.zeros(len(values), dtype=torch.float64)
        with mock.patch.object(packed_symbols, "_TILE", 8):
            add_values(count * [(found, *halves)], total)
        assert torch.equal(total, count * expected)
    assert found.squared_norm(*halves) == pytest.approx(float(expected @ expected))


@pytest.mark.parametrize(("last", "norm"), [(0, 0.0), (1, math.inf)])
def test_squared_norm_handles_float64_overflow(last: int, norm: float) -> None:
    """Overflow is ignored for values that do not occur, and otherwise yields inf."""
    found = read_packed_symbols(force_encode([0, 0, last], 16), 3)
    assert isinstance(found, PackedSymbols)
    assert found.squared_norm(*found.values(lambda k: 1e200 * k.double())) == norm


VALUES = [0, 1, 1, 0, 2, 1, 0, 0, 300, 1, 0, -5] * 6
#: Stored encodings. Another version of libzstd may write different bytes.
PINNED = {
    (3, 0): "43000309040c030486611886010f42090700996201308380000080aa12"
    "0028b52ffd200f79000026551f3f6f730c5dbe5b662526551b",
    (3, 1): "43000309040c030486611886010f42090700996201308380000080aa12"
    "0108181a49133363670051b24f5a191a490f",
    (16, 0): "43001009040c030486611886010f42090700996201308380000080aa12"
    "0028b52ffd2024650000300110210011010100114b11",
    (256, 0): "4300800209040c030486611886010f42090700996201308380000080aa12"
    "0028b52ffd2048950000600001010002010000010100010100b95492",
}


@pytest.mark.parametrize(("size", "coder"), PINNED)
def test_old_bytes_stay_readable(size: int, coder: int) -> None:
    data = bytes.fromhex(PINNED[size, coder])
    assert integers(read_packed_symbols(data, len(VALUES))).tolist() == VALUES


@pytest.mark.parametrize(("size", "coder"), [(3, 0), (3, 1), (16, 0), (256, 0)])
def test_corrupted_bytes_decode_or_raise_wire_error(
    size: int, coder: int, mutations: Callable[..., Iterable[bytes]]
) -> None:
    rng = np.random.default_rng(5)
    symbols = rng.binomial(8, 0.2, 500)
    num_errors = 0
    for data in mutations(force_encode(symbols, size, coder), rng):
        for count in (len(symbols), len(symbols) + 9):
            try:
                found = read_packed_symbols(data, count)
            except WireError:
                num_errors += 1
            else:
                assert integers(found).shape == (count,)
    assert num_errors > 2000


HEADER = "43000300"  # core range 0 to 2, no outliers


@pytest.mark.parametrize(
    ("coded", "count", "reason"),
    [
        ("43", 1, "unterminated"),
        ("430001", 5, "core of 2 to 256"),
        ("43008102", 5, "core of 2 to 256"),
        ("43feffffffffffffffff010300", 5, "core of 2 to 256"),
        (HEADER, 5, "coder 0 or 1"),
        (HEADER + "02", 5, "coder 0 or 1"),
        (HEADER + "0000", 5, "expected a frame"),
        (HEADER + "0100e603", 5, "expected bytes below 243"),
        (HEADER + "0100ffffffff0f", 5, "expected bytes below 243"),
        ("4300030109", 5, "expected a format"),
    ],
)
def test_malformed_bytes_are_rejected(coded: str, count: int, reason: str) -> None:
    with pytest.raises(WireError, match=reason):
        read_packed_symbols(bytes.fromhex(coded), count)


def test_declared_frame_size_is_validated() -> None:
    """A tiny frame declares a terabyte, which contradicts the symbol count."""
    frame = "28b52ffde0" + (1 << 40).to_bytes(8, "little").hex() + "0300004b0000"
    with pytest.raises(
        WireError, match="frame of 20 bytes, found one of 1099511627776"
    ):
        read_packed_symbols(bytes.fromhex(HEADER + "00" + frame), 100)


@pytest.mark.gpu
def test_symbols_from_a_cuda_device() -> None:
    symbols = (torch.arange(50_000) ** 2 % 7).to(torch.int8)
    assert encode_packed_symbols(symbols.cuda()) == encode_packed_symbols(symbols)
