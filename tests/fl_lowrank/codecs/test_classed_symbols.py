"""Symbols in classes: what they save, and bytes from strangers."""

from __future__ import annotations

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
from tests.fl_lowrank.codecs.test_packed_symbols import integers


def factors(num_rows: int, length: int) -> torch.Tensor:
    """Draw rows, each four fifths as large as the last one."""
    rng = np.random.default_rng(3)
    scales = 6.0 * 0.8 ** np.arange(num_rows)[:, None]
    drawn = np.rint(scales * rng.normal(size=(num_rows, length)))
    return torch.from_numpy(drawn.ravel().astype(np.int64))


@pytest.mark.parametrize("dtype", [torch.int8, torch.int16, torch.int64])
def test_rows_of_different_magnitudes_save_10_percent(dtype: torch.dtype) -> None:
    symbols = factors(20, 500)
    data = encode_classed_symbols(symbols.to(dtype), PATIENCE)
    assert data is not None
    assert len(data) < 0.9 * len(encode_symbols(symbols))
    assert torch.equal(integers(read_classed_symbols(data, 10_000)), symbols)


@pytest.mark.parametrize("symbols", [factors(1, 10_000), factors(20, 50)])
def test_other_numbers_are_left_to_other_codecs(symbols: torch.Tensor) -> None:
    assert encode_classed_symbols(symbols, PATIENCE) is None
    data = encode_symbols(symbols)
    assert torch.equal(integers(read_classed_symbols(data, len(symbols))), symbols)


def written(values: list[int]) -> bytes:
    """Write a stream in classes of blocks of three, however little that saves."""
    changes = {"_BLOCK": 3, "_LEAST": 1, "_MIN_SAVING": -math.inf}
    with mock.patch.multiple(classed_symbols, **changes):
        data = encode_classed_symbols(torch.tensor(values), PATIENCE)
    assert data is not None
    return data


@given(st.lists(st.integers(-9, 9) | st.integers(INT64_MIN, INT64_MAX), min_size=1))
def test_round_trip_of_any_integers(values: list[int]) -> None:
    found = read_classed_symbols(written(values), len(values))
    assert integers(found).tolist() == values


VALUES = [0, 0, 1, 90, -80, 70, 0, 1, 0, 5, -6, 4, 2]
WRITTEN = "44030402008c010301001402000404040b0b0a06089f01aa0096"


def test_old_bytes_stay_readable() -> None:
    found = read_classed_symbols(bytes.fromhex(WRITTEN), len(VALUES))
    assert integers(found).tolist() == VALUES


@pytest.mark.slow
def test_mutations_give_symbols_or_an_error(
    mutations: Callable[..., Iterable[bytes]],
) -> None:
    rng = np.random.default_rng(5)
    values = factors(20, 10).tolist()
    num_errors = 0
    for data in mutations(written(values), rng):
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
def test_malformed_is_refused(coded: str, count: int, reason: str) -> None:
    with pytest.raises(WireError, match=reason):
        read_classed_symbols(bytes.fromhex(coded), count)


def test_bytes_behind_the_end_are_refused() -> None:
    with pytest.raises(WireError, match="trailing bytes"):
        read_classed_symbols(bytes.fromhex(WRITTEN + "00"), len(VALUES))
