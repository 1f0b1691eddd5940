"""Tests for coding blocks of symbols by magnitude class: sizes and invalid input."""

import math
from collections.abc import Callable, Iterable
from unittest import mock

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from fl_lowrank.codecs import classed_symbols
from fl_lowrank.codecs.classed_symbols import (
    encode_classed_symbols,
    read_classed_symbols,
)
from fl_lowrank.codecs.planning import PATIENCE
from fl_lowrank.codecs.symbols import encode_symbols
from fl_lowrank.codecs.tables import INT64_MAX, INT64_MIN
from fl_lowrank.errors import WireError
from tests.support.symbols import integers


def decaying_rows(num_rows: int, length: int) -> torch.Tensor:
    """Draw rows of symbols, each at 0.8 times the scale of the previous row."""
    rng = np.random.default_rng(3)
    scales = 6.0 * 0.8 ** np.arange(num_rows)[:, None]
    drawn = np.rint(scales * rng.normal(size=(num_rows, length)))
    return torch.from_numpy(drawn.ravel().astype(np.int64))


@pytest.mark.parametrize("dtype", [torch.int8, torch.int16, torch.int64])
def test_rows_of_different_magnitudes_save_10_percent(dtype: torch.dtype) -> None:
    symbols = decaying_rows(20, 500)
    data = encode_classed_symbols(symbols.to(dtype), PATIENCE)
    assert data is not None
    assert len(data) < 0.9 * len(encode_symbols(symbols))
    assert torch.equal(integers(read_classed_symbols(data, 10_000)), symbols)


@pytest.mark.parametrize("symbols", [decaying_rows(1, 10_000), decaying_rows(20, 50)])
def test_uniform_or_short_streams_fall_back_to_encode_symbols(
    symbols: torch.Tensor,
) -> None:
    assert encode_classed_symbols(symbols, PATIENCE) is None
    data = encode_symbols(symbols)
    assert torch.equal(integers(read_classed_symbols(data, len(symbols))), symbols)


def force_encode(values: list[int]) -> bytes:
    """Encode with classes and blocks of three symbols, even if that saves nothing."""
    changes = {"_BLOCK": 3, "_LEAST": 1, "_MIN_SAVING": -math.inf}
    with mock.patch.multiple(classed_symbols, _LENGTH_BYTES=-math.inf, **changes):
        data = encode_classed_symbols(torch.tensor(values), PATIENCE)
    assert data is not None
    return data


@given(st.lists(st.integers(-9, 9) | st.integers(INT64_MIN, INT64_MAX), min_size=1))
def test_round_trip_of_any_integers(values: list[int]) -> None:
    found = read_classed_symbols(force_encode(values), len(values))
    assert integers(found).tolist() == values


VALUES = [0, 0, 1, 90, -80, 70, 0, 1, 0, 5, -6, 4, 2]
PINNED = "44030402008c010301001402000404040b0b0a06089f01aa0096"


def test_old_bytes_stay_readable() -> None:
    found = read_classed_symbols(bytes.fromhex(PINNED), len(VALUES))
    assert integers(found).tolist() == VALUES


def test_corrupted_bytes_decode_or_raise_wire_error(
    mutations: Callable[..., Iterable[bytes]],
) -> None:
    rng = np.random.default_rng(5)
    values = decaying_rows(20, 10).tolist()
    num_errors = 0
    for data in mutations(force_encode(values), rng):
        for count in (len(values), len(values) + 9):
            try:
                found = read_classed_symbols(data, count)
            except WireError:
                num_errors += 1
            else:
                assert integers(found).shape == (count,)
    assert num_errors > 500


@pytest.mark.parametrize(
    ("coded", "count", "reason"),
    [
        ("44", 5, "unterminated"),
        ("4400", 5, "blocks of 1 to 65536 values, found 0"),
        ("44818004", 5, "blocks of 1 to 65536 values, found 65537"),
        ("440300", 5, "expected bytes for 2 symbols"),
        ("4403034101010101", 5, "classes from 0 to 255, found -1"),
    ],
)
def test_malformed_bytes_are_rejected(coded: str, count: int, reason: str) -> None:
    with pytest.raises(WireError, match=reason):
        read_classed_symbols(bytes.fromhex(coded), count)


def test_trailing_bytes_are_rejected() -> None:
    with pytest.raises(WireError, match="trailing bytes"):
        read_classed_symbols(bytes.fromhex(PINNED + "00"), len(VALUES))
