"""Corrections restore zeros and single entries, in few bytes."""

import numpy as np
import pytest
import torch

from fl_lowrank.errors import WireError
from fl_lowrank.model.corrections import (
    Correction,
    Corrections,
    find_mask,
    pack_corrections,
    zero_entries,
)
from fl_lowrank.model.known_masks import compute_digest
from fl_lowrank.wire.framing import prefix_with_length, seal
from fl_lowrank.wire.payloads import TensorLayout

SIZE = 8000
MATRIX = TensorLayout((80, 100), torch.float32)
LAYOUT = dict.fromkeys("abc", MATRIX)
ZEROS = np.random.default_rng(0).random(SIZE) < 0.5
PRUNED = np.where(ZEROS, 0.0, 1.0).reshape(MATRIX.shape)
MASK = Correction(SIZE, ZEROS)
ENTRIES = Correction(
    SIZE, None, np.array([0, SIZE - 1]), np.array([0.5, 2.0]), np.array([-1.0, 0.25])
)
BOTH = Correction(SIZE, ZEROS, ENTRIES.places, ENTRIES.values, kept=~ZEROS)
HEADER_BYTES = 16


def assert_equal(found: Correction, expected: Correction) -> None:
    for name in ("size", "zeros", "places", "values", "updates", "kept"):
        np.testing.assert_array_equal(getattr(found, name), getattr(expected, name))


def test_a_correction_changes_only_its_entries_in_a_copy() -> None:
    correction = Correction(4, np.arange(4) == 1, np.array([2]), np.array([0.5]))
    decoded = np.array([[1.0, -3.0], [2.0, 4.0]], np.float32).T
    assert correction.apply(decoded).tolist() == [[1.0, 0.0], [0.5, 4.0]]
    assert decoded.tolist() == [[1.0, 2.0], [-3.0, 4.0]]
    assert correction.affected.tolist() == [False, True, True, False]
    assert correction.zeros.sum() == 1


@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
def test_only_masked_entries_are_zero(dtype: type) -> None:
    corrected = MASK.apply(np.zeros(SIZE, dtype))
    assert corrected.dtype == dtype
    assert np.array_equal(corrected == 0.0, ZEROS)
    assert np.abs(corrected).max() <= 2.0**-24


def test_a_value_cannot_overflow_the_dtype() -> None:
    correction = Correction(3, None, np.array([0, 2]), np.array([1e9, -1e9]))
    assert correction.apply(np.zeros(3, np.float16)).tolist() == [65504, 0, -65504]


def test_a_mask_without_zeros_is_not_empty() -> None:
    assert Correction(3).is_empty
    assert not Correction(3, np.zeros(3, bool)).is_empty
    assert not ENTRIES.is_empty


@pytest.mark.parametrize("base", [None, PRUNED, 1.0 - PRUNED, np.triu(PRUNED, -70)])
@pytest.mark.parametrize("correction", [Correction(SIZE), MASK, ENTRIES, BOTH])
def test_unpack_inverts_pack(correction: Correction, base: np.ndarray | None) -> None:
    data = correction.pack(base, torch.float32)
    assert_equal(Correction.unpack(data, base, MATRIX), correction)


def test_a_mask_costs_a_bit_per_entry_and_little_while_it_is_unchanged() -> None:
    assert len(MASK.pack(None, torch.float32)) <= SIZE / 8 + HEADER_BYTES
    assert len(MASK.pack(PRUNED, torch.float32)) <= HEADER_BYTES


@pytest.mark.parametrize("base", [None, PRUNED[1:]])
def test_a_relative_mask_needs_its_base(base: np.ndarray | None) -> None:
    with pytest.raises(WireError, match="invalid flags"):
        Correction.unpack(MASK.pack(PRUNED, torch.float32), base, MATRIX)


def test_truncated_or_extended_bytes_and_unknown_flags_are_rejected() -> None:
    data = BOTH.pack(PRUNED, torch.float32)
    for wrong in (*(data[:end] for end in range(len(data))), data + b"\0", b"\x10"):
        with pytest.raises(WireError):
            Correction.unpack(wrong, PRUNED, MATRIX)


def test_a_message_holds_the_corrections_of_some_arrays() -> None:
    a, c = ENTRIES.pack(None, torch.float32), MASK.pack(PRUNED, torch.float32)
    data = pack_corrections({"c": c, "a": a}, LAYOUT)
    found = Corrections(data, LAYOUT, {"c": PRUNED})
    assert (list(found), found.masked) == (["a", "c"], ["c"])
    assert "b" not in found
    assert found.sizes == [(("a",), len(a)), (("c",), len(c))]
    assert_equal(found["a"], ENTRIES)
    assert_equal(found["c"], MASK)
    with pytest.raises(WireError, match="'c'"):
        Corrections(data, LAYOUT, {})["c"]


def test_a_digest_stands_only_for_a_mask_that_the_receiver_knows() -> None:
    first = pack_corrections({"a": MASK.pack(None, torch.float32)}, LAYOUT)
    masks = Corrections(first, LAYOUT, {}).iter_encoded_masks()
    known = {compute_digest(mask): mask for mask in masks}
    data = MASK.pack(None, torch.float32, known)
    assert len(data) <= HEADER_BYTES
    assert_equal(Correction.unpack(data, None, MATRIX, known), MASK)
    with pytest.raises(WireError, match="expected a known mask"):
        Correction.unpack(data, None, MATRIX)


def test_no_corrections_take_no_bytes() -> None:
    assert pack_corrections({}, LAYOUT) == b""
    assert not Corrections(b"", LAYOUT, {})


def test_any_corrupted_byte_of_a_message_is_detected() -> None:
    data = pack_corrections({"b": ENTRIES.pack(None, torch.float32)}, LAYOUT)
    for i, byte in enumerate(data):
        with pytest.raises(WireError):
            Corrections(data[:i] + bytes([byte ^ 1]) + data[i + 1 :], LAYOUT, {})


@pytest.mark.parametrize(("positions", "text"), [([3], "position"), ([1, 1], "twice")])
def test_an_unknown_or_repeated_array_is_rejected(positions: list, text: str) -> None:
    data = seal(*(bytes([i]) + prefix_with_length(b"\0") for i in positions))
    with pytest.raises(WireError, match=text):
        Corrections(data, LAYOUT, {})


def test_a_mask_is_needed_if_zeros_are_lost_or_added() -> None:
    assert find_mask(PRUNED == 0.0, PRUNED) is None
    for decoded in (PRUNED + 1.0, PRUNED * 0.0):
        assert np.array_equal(find_mask(PRUNED == 0.0, decoded), ZEROS)


def test_zero_entries_applies_a_flat_mask_to_a_copy() -> None:
    ones = torch.ones(MATRIX.shape)
    assert np.array_equal(zero_entries(ones, ZEROS).numpy(), PRUNED)
    assert ones.all()


@pytest.mark.parametrize("share", [0.0, 0.4, 1.0])
def test_whole_rows_and_columns_take_a_bit_each(share: float) -> None:
    rng = np.random.default_rng(0)
    lines = (rng.random((80, 1)) < share) | (rng.random(100) < share)
    correction = Correction(SIZE, kept=lines.ravel(), num_rows=80)
    data = correction.pack(PRUNED, torch.float32)
    assert len(data) < (80 + 100) / 8 + HEADER_BYTES
    assert_equal(Correction.unpack(data, PRUNED, MATRIX), correction)


@pytest.mark.parametrize("shape", [(), (SIZE,), (0, 100), (8, 100)])
def test_rows_that_do_not_fit_their_array_are_rejected(shape: tuple[int, ...]) -> None:
    rows = Correction(SIZE, kept=np.repeat(ZEROS[:80], 100), num_rows=80)
    with pytest.raises(WireError):
        Correction.unpack(
            rows.pack(None, torch.float32), None, TensorLayout(shape, torch.float32)
        )
