"""Tests for the frequency tables of the entropy coder, and for the bit reader."""

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fl_lowrank.codecs.tables import (
    INT64_MAX,
    INT64_MIN,
    Alphabet,
    BitReader,
    Table,
    level_of_counts,
)
from fl_lowrank.errors import WireError

INT64 = st.integers(INT64_MIN, INT64_MAX)


@given(st.lists(INT64, min_size=1), INT64, st.integers(0, 4095))
@example([INT64_MIN, INT64_MAX], INT64_MIN, 0)
@example([INT64_MIN, INT64_MAX], INT64_MAX, 0)
@example([INT64_MIN, -1, 0, 1, INT64_MAX], 0, 0)
def test_slots_and_low_bits_give_the_value(
    numbers: list[int], low: int, more: int
) -> None:
    alphabet = Alphabet(low, min(low + more, INT64_MAX), 64, 64)
    values = np.array(numbers, dtype=np.int64)
    slots, widths = alphabet.locate(values)
    size = 64 + alphabet.high - alphabet.low + 1 + 64
    assert 0 <= slots.min() <= slots.max() < size
    entries = alphabet.entries(slots)
    assert entries.widths.tolist() == widths.tolist()
    for i, number in enumerate(numbers):
        offset = (number - int(entries.bases[i])) * int(entries.signs[i])
        assert 0 <= offset < 1 << int(widths[i])
        assert entries.signs[i] or number == entries.bases[i]


@pytest.mark.parametrize("alphabet", [(0, 4, 64, 64), (INT64_MIN, INT64_MIN, 1, 0)])
def test_buckets_beyond_64_bits_are_rejected(
    alphabet: tuple[int, int, int, int],
) -> None:
    low, high, below, above = alphabet
    slots = np.arange(below + high - low + 1 + above)
    table = Table(Alphabet(*alphabet), slots, np.ones_like(slots), 0)
    with pytest.raises(WireError, match="expected 64-bit integers"):
        Table.read(table.to_bytes(), 0)


@given(
    counts=st.dictionaries(st.integers(0, 200), st.integers(1, 2**39), min_size=2),
    mantissa_bits=st.integers(0, 7),
)
def test_round_trip(counts: dict[int, int], mantissa_bits: int) -> None:
    slots = sorted(counts)
    found = np.array(slots) - slots[0]
    levels = level_of_counts(np.array([counts[s] for s in slots]), mantissa_bits)
    alphabet = Alphabet(-7, -7 + int(found[-1]), 0, 0)
    table = Table(alphabet, found, levels, mantissa_bits)
    data = table.to_bytes()
    read, end = Table.read(b"?" + data + b"?", 1)
    assert end == 1 + len(data)
    assert read.alphabet == alphabet
    assert read.slots.tolist() == found.tolist()
    assert read.levels.tolist() == levels.tolist()
    assert read.weights.tolist() == table.weights.tolist()


def test_bit_reader_decodes_known_codes() -> None:
    # 00101, then 001 01, then 0011 and zeros to the end of the byte.
    reader = BitReader(bytes([0b00101001, 0b01001100]))
    assert (reader.gamma(), reader.rice(2, 1), reader.fixed(4)) == (5, [9], 3)
    reader.finish()


@pytest.mark.parametrize(
    ("data", "code", "args"),
    [
        (b"", "fixed", (1,)),
        (b"\xff", "fixed", (9,)),
        (b"\x00", "gamma", ()),
        (b"\x01", "gamma", ()),
        (bytes(8) + b"\xff" * 9, "gamma", ()),
        (b"\x00\x00", "rice", (0, 1)),
        (b"\x03", "rice", (1, 2)),
    ],
)
def test_truncated_or_overlong_codes_are_rejected(
    data: bytes, code: str, args: tuple[int, ...]
) -> None:
    reader = BitReader(data)
    with pytest.raises(WireError, match="BitReader"):
        getattr(reader, code)(*args)


@pytest.mark.parametrize("data", [b"\x81", b"\x80\x00"])
def test_trailing_bits_are_rejected(data: bytes) -> None:
    reader = BitReader(data)
    assert reader.fixed(1) == 1
    with pytest.raises(WireError, match="expected the end"):
        reader.finish()


def read_until_the_end(reader: BitReader) -> None:
    while True:
        reader.gamma()
        reader.rice(3, 1)


def test_random_bytes_end_in_a_wire_error() -> None:
    rng = np.random.default_rng(3)
    for _ in range(2000):
        reader = BitReader(rng.bytes(int(rng.integers(0, 20))))
        with pytest.raises(WireError, match="BitReader"):
            read_until_the_end(reader)
