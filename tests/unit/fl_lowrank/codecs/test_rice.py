"""Tests for Golomb-Rice codes."""

import math

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from fl_lowrank.codecs.rice import MAX_BITS, decode_rice, encode_rice
from fl_lowrank.errors import InputError, WireError


@given(st.lists(st.integers(0, 2**12), max_size=60), st.integers(0, 27))
def test_round_trip(values: list[int], shift: int) -> None:
    numbers = torch.tensor(values, dtype=torch.int64) << shift
    assert torch.equal(decode_rice(encode_rice(numbers), len(values)), numbers)


@pytest.mark.parametrize("values", [[0], [2**MAX_BITS - 1], [0] * 1000, [1, 2**39]])
def test_extreme_values_round_trip(values: list[int]) -> None:
    numbers = torch.tensor(values)
    assert decode_rice(encode_rice(numbers), len(values)).tolist() == values


def test_bytes_are_pinned() -> None:
    # 9 = 2 * 4 + 1, 3 = 0 * 4 + 3, 6 = 1 * 4 + 2; unary 001 1 01, lowest bit first
    data = encode_rice(torch.tensor([9, 3, 6]))
    assert data == bytes([2, 0b10_11_01, 0b10_1_100])


@pytest.mark.parametrize("mean", [1.5, 10.0, 1e3, 1e6])
@pytest.mark.parametrize("count", [20, 2000])
def test_geometric_values_meet_the_theoretical_bound(mean: float, count: int) -> None:
    """A value costs at most log2(mean) + 1.56 bits, with a tolerance of 5 sigma.

    The standard deviation of a code's length is below 2 bits per value.
    """
    draws = np.random.default_rng(0)
    messages = 4000 // count
    sizes = [
        len(encode_rice(torch.from_numpy(draws.geometric(1 / mean, count) - 1)))
        for _ in range(messages)
    ]
    bits = 8 * sum(sizes) / (messages * count)
    overhead = 8 * 3 / count
    sigma = 2 / math.sqrt(messages * count)
    assert bits <= math.log2(mean) + 1.56 + overhead + 5 * sigma


def test_outlier_does_not_blow_up_the_size() -> None:
    numbers = torch.zeros(10_000, dtype=torch.int64)
    numbers[5] = 2**39
    assert len(encode_rice(numbers)) < 60_000


@pytest.mark.parametrize("values", [[-1], [2**MAX_BITS]])
def test_numbers_out_of_range_are_rejected(values: list[int]) -> None:
    with pytest.raises(InputError, match="encode_rice"):
        encode_rice(torch.tensor(values))


@pytest.mark.parametrize(
    ("data", "count"),
    [
        (b"", 1),
        (b"\x00\x01", 0),
        (b"\x00", 1),  # no unary part
        (b"\x28\x00\x00\x00\x00\x00\x01", 1),  # 40 low bits
        (b"\xff\x01", 1),
        (b"\x02\x07\x01", 1),  # padding of the low bits
        (b"\x00\x03", 1),  # one number too many
        (b"\x00\x01", 2),  # one too few
        (b"\x00\x01\x00", 1),  # a trailing byte
        (b"\x27" + bytes(5) + b"\x04", 1),  # 2 * 2^39
    ],
)
def test_malformed_bytes_are_rejected(data: bytes, count: int) -> None:
    with pytest.raises(WireError):
        decode_rice(data, count)


def test_corrupted_bytes_decode_or_raise_wire_error(mutations) -> None:
    draws = np.random.default_rng(1)
    data = encode_rice(torch.from_numpy(draws.geometric(0.01, 50)))
    num_rejected = 0
    for damaged in mutations(data, draws):
        try:
            numbers = decode_rice(damaged, 50)
        except WireError:
            num_rejected += 1
            continue
        assert numbers.shape == (50,)
        assert 0 <= int(numbers.min()) <= int(numbers.max()) < 2**MAX_BITS
    assert num_rejected > 800
