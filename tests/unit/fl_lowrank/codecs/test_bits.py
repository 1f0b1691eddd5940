"""Tests for packing bit masks and unsigned integers."""

from collections.abc import Callable, Iterable

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fl_lowrank.codecs.numbers import (
    bit_length,
    pack_mask,
    pack_uints,
    pack_uneven_uints,
    unpack_mask,
    unpack_uints,
    unpack_uneven_uints,
)
from fl_lowrank.errors import InputError, WireError


@given(st.lists(st.booleans(), max_size=70))
def test_round_trip(flags: list[bool]) -> None:
    data = pack_mask(np.array(flags, dtype=np.bool_))
    assert len(data) == -(-len(flags) // 8)
    decoded = unpack_mask(data, len(flags))
    assert decoded.dtype == np.bool_
    assert decoded.tolist() == flags


@pytest.mark.parametrize(
    ("flags", "coded"), [([], ""), ([1], "01"), ([0, 1, 0, 0, 0, 0, 0, 1, 1], "8201")]
)
def test_bytes_are_pinned(flags: list[int], coded: str) -> None:
    assert pack_mask(np.array(flags, dtype=np.bool_)).hex() == coded


def test_decoded_bits_are_writable() -> None:
    decoded = unpack_mask(b"\x03", 3)
    decoded[2] = True
    assert decoded.all()


@pytest.mark.parametrize("count", [-1, 0, 8, 17])
def test_wrong_length_is_rejected(count: int) -> None:
    with pytest.raises(WireError, match=r"expected -?\d+ bytes"):
        unpack_mask(b"\x00\x00", count)


def test_padding_is_rejected() -> None:
    with pytest.raises(WireError, match="zeros after"):
        unpack_mask(b"\x08", 3)


@pytest.mark.parametrize("mask", [np.zeros(3), np.zeros((2, 2), dtype=np.bool_)])
def test_mask_must_be_a_one_dimensional_bool_array(mask: np.ndarray) -> None:
    with pytest.raises(InputError, match="one-dimensional array of bool"):
        pack_mask(mask)


def test_corrupted_bytes_decode_or_raise_wire_error(
    mutations: Callable[..., Iterable[bytes]],
) -> None:
    rng = np.random.default_rng(1)
    mask = rng.random(101) < 0.5
    num_errors = 0
    for data in mutations(pack_mask(mask), rng):
        try:
            assert unpack_mask(data, 101).shape == (101,)
        except WireError:
            num_errors += 1
    assert num_errors > 500


@given(st.lists(st.integers(0, 2**63 - 1), max_size=30), st.data())
def test_uints_of_different_widths_round_trip(
    values: list[int], data: st.DataObject
) -> None:
    widths = [data.draw(st.integers(value.bit_length(), 63)) for value in values]
    packed = pack_uneven_uints(np.array(values, np.uint64), np.array(widths, np.int64))
    full_bytes = sum(width // 8 for width in widths)
    assert len(packed) == full_bytes + -(-sum(width % 8 for width in widths) // 8)
    assert unpack_uneven_uints(packed, np.array(widths)).tolist() == values


@given(st.lists(st.integers(0, 2**64 - 1), max_size=30), st.integers(0, 64))
def test_uints_of_equal_width_round_trip(values: list[int], width: int) -> None:
    fitting = np.array([v & (1 << width) - 1 for v in values], dtype=np.uint64)
    packed = pack_uints(fitting, width)
    assert unpack_uints(packed, width, len(values)).tolist() == fitting.tolist()
    for damaged in (packed + b"\0", packed[:-1]):
        if damaged != packed:
            with pytest.raises(WireError):
                unpack_uints(damaged, width, len(values))


def test_truncated_uints_are_rejected() -> None:
    with pytest.raises(WireError, match="at least 14 bytes"):
        unpack_uneven_uints(bytes(13), np.array([60, 60]))


@given(st.lists(st.integers(0, 2**64 - 1)))
def test_bit_length_matches_python_int(values: list[int]) -> None:
    lengths = bit_length(np.array(values, dtype=np.uint64))
    assert lengths.tolist() == [value.bit_length() for value in values]


def test_bit_length_near_powers_of_two() -> None:
    near = {2**exponent + i for exponent in range(65) for i in (-1, 0, 1)}
    values = [v for v in near if v < 2**64]
    lengths = bit_length(np.array(values, dtype=np.uint64))
    assert lengths.tolist() == [value.bit_length() for value in values]
