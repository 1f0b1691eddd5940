"""The arithmetic of windows, on sums whose masks the tests know."""

import hashlib
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fl_lowrank.legacy.windows import (
    CHUNK,
    Failure,
    Plan,
    Ranges,
    SumSize,
    Term,
    Window,
    choose_window,
    count_packed_bytes,
    cut_differences,
    list_chunks,
    measure_sum,
    pack_bits,
    unpack_bits,
    unwrap_sum,
)

DEFAULT = Ranges(8.0, 2**22, 32, 1000.0, 5)
SEEDS = st.integers(0, 2**64 - 1)


@st.composite
def draw_ranges(draw):
    """Draw ranges in which Flower's own sum does not overflow."""
    count = draw(st.integers(2, 12))
    levels = draw(st.sampled_from([255, 2**10, 100_001, 2**22, 2**30]))
    bits = draw(st.integers((count * levels).bit_length(), 48))
    clipping = draw(st.sampled_from([0.1, 1.0, 8.0, 1e4]))
    return Ranges(clipping, levels, bits, draw(st.sampled_from([1.0, 1000.0])), count)


class Federation:
    """Clients whose quantized values are the model's plus given integer updates."""

    def __init__(self, ranges, updates, seed, model=None):
        rng = np.random.default_rng(seed)
        self.ranges, self.seed, size = ranges, seed, len(updates[0])
        if model is None:
            model = ranges.clipping * rng.uniform(-0.9, 0.9, size)
        self.model = model
        self.weights = [int(rng.integers(1, ranges.levels) // 2 + 1) for _ in updates]
        self.values = [
            np.clip(ranges.quantize(model, weight, 0.5) + update, 0, ranges.levels)
            for weight, update in zip(self.weights, updates, strict=True)
        ]
        self.masks = rng.integers(2**ranges.modulus_bits, size=(len(updates), size))
        self.mean = self.to_mean(sum(self.values))

    def to_mean(self, sums):
        return self.ranges.compute_mean(sums, len(self.weights), sum(self.weights))

    def to_levels(self, mean):
        return mean * sum(self.weights) / (2.0 * self.ranges.clipping)

    def unwrap(self, window, *, fetches=False, num_whole=0, change=lambda mean: mean):
        """Mask, cut, sum, unmask and unwrap; the first clients send all their bits."""
        plan, modulus = Plan(self.ranges, self.seed, ()), 2**self.ranges.modulus_bits
        total, terms = -self.masks.sum(0), []
        for i, weight in enumerate(self.weights):
            masked = (self.values[i] + self.masks[i]) % modulus
            if i < num_whole:
                total += masked
                terms.append(Term(weight, 0.5, self.model))
                continue
            cut = cut_differences(masked, self.model, weight, plan, window)
            assert len(cut.checksums) == plan.count_checksum_bytes(masked.size)
            chunks = list(unpack_bits(cut.window, masked.size, window.bits))
            total += np.concatenate(chunks).astype(np.int64) << window.shift
            omitted = cut.omitted if fetches else None
            terms.append(Term(weight, 0.5, self.model, cut.checksums, omitted))
        return unwrap_sum(change(self.to_mean(total % modulus)), terms, plan, window)


def draw_updates(ranges, seed, scale, size=200):
    rng = np.random.default_rng([seed, 1])
    return rng.integers(-scale, scale + 1, (ranges.num_clients, size))


@given(st.integers(1, 63), st.sampled_from([1, 7, 8, 9, CHUNK, CHUNK + 3]), SEEDS)
def test_packing_keeps_the_low_bits(bits, size, seed):
    values = np.random.default_rng(seed).integers(2**63, size=size, dtype=np.uint64)
    data = b"".join(pack_bits(values[chunk], bits) for chunk in list_chunks(size))
    assert len(data) == count_packed_bytes(size, bits) < size * bits / 8 + 7
    found = np.concatenate(list(unpack_bits(data, size, bits)))
    assert np.array_equal(found, values % np.uint64(2**bits))


@given(draw_ranges(), SEEDS, st.integers(0, 1))
def test_the_full_width_gives_the_plain_mean_of_any_updates(ranges, seed, num_whole):
    federation = Federation(ranges, draw_updates(ranges, seed, 3 * ranges.levels), seed)
    found = federation.unwrap(ranges.full_width, num_whole=num_whole)
    assert np.array_equal(found.mean, federation.mean)
    assert found.size.noise == 0.0


@given(draw_ranges(), SEEDS, st.data())
def test_a_window_gives_the_right_sum_or_none(ranges, seed, data):
    full, count = ranges.full_width.bits, ranges.num_clients
    top = data.draw(st.integers(count.bit_length() + 1, full - 1))
    shift = data.draw(st.integers(0, top - count.bit_length() - 1))
    scale = 2 ** data.draw(st.integers(max(top - 5, 0), top))
    federation = Federation(ranges, draw_updates(ranges, seed, scale), seed)
    window, num_whole = Window(shift, top - shift), data.draw(st.integers(0, 1))
    found = federation.unwrap(window, num_whole=num_whole)
    rounding = count * (2**shift - 1) / 2
    if found is Failure.OVERFLOW:
        assert count * scale + rounding + 1 >= 2 ** (top - 1)
    else:
        error = federation.to_levels(found.mean - federation.mean)
        assert np.abs(error).max() <= rounding + 0.01
    complete = federation.unwrap(window, fetches=True, num_whole=num_whole)
    assert np.array_equal(complete.mean, federation.mean)


@pytest.mark.parametrize("modulus_bits", [25, 26, 27, 32, 40])
def test_the_overflow_that_is_hardest_to_see_is_seen(modulus_bits):
    """One entry is off by the largest power of two that a sum allows."""
    ranges = replace(DEFAULT, modulus_bits=modulus_bits, num_clients=4)
    updates = np.zeros((4, 50), np.int64)
    updates[:, 17] = ranges.levels
    for seed in range(60):
        federation = Federation(ranges, updates, seed, np.full(50, -np.inf))
        assert federation.unwrap(Window(2, 8)) is Failure.OVERFLOW


@given(draw_ranges())
def test_the_checksums_test_over_forty_bits(ranges):
    largest_error = 2 * ranges.num_clients * ranges.levels
    zeros = min(largest_error.bit_length() - 1, ranges.modulus_bits - 1)
    assert ranges.num_checksums * (ranges.modulus_bits - zeros) > 40


@pytest.mark.parametrize("shift", [1, 6])
@pytest.mark.parametrize("count", [3, 4])
def test_rounding_is_unbiased_and_has_the_known_variance(shift, count):
    ranges = replace(DEFAULT, num_clients=count)
    federation = Federation(ranges, draw_updates(ranges, 0, 300, 3 * CHUNK + 5), 0)
    found = federation.unwrap(Window(shift, 13 - shift))
    error = federation.to_levels(found.mean - federation.mean)
    assert abs(error.mean()) < 4 * error.std() / np.sqrt(error.size)
    assert error.var() == pytest.approx(found.size.noise, rel=0.03)
    assert found.size.signal == pytest.approx(count * 300 * 301 / 3, rel=0.03)


@pytest.mark.parametrize(
    "change",
    [
        lambda mean: mean * 0.999999,
        lambda mean: mean.astype(np.float32).astype(float),
        lambda mean: mean.clip(-1.0, 1.0),
        lambda mean: mean[::-1],
        lambda mean: mean * np.nan,
    ],
)
@pytest.mark.parametrize("window", [DEFAULT.full_width, Window(3, 9)])
def test_a_changed_mean_fails(change, window):
    federation = Federation(DEFAULT, draw_updates(DEFAULT, 0, 100), 0)
    for fetches in False, True:
        found = federation.unwrap(window, change=change, fetches=fetches)
        assert isinstance(found, Failure)


@given(draw_ranges(), st.floats(0.0, 1e7), st.floats(1.0, 30.0), st.floats(1e-3, 0.1))
def test_a_window_meets_its_target_and_has_headroom(ranges, rms, peak, nmse):
    window = choose_window(SumSize(rms**2, 0.0, rms * peak, 1.0), 1.0, nmse, ranges)
    if window != ranges.full_width:
        noise = ranges.num_clients * (4**window.shift - 1) / 12
        assert noise <= nmse * rms**2 < 4 * noise + ranges.num_clients
        assert 2 ** (window.top - 1) >= 4 * rms * peak
        assert 2**window.top >= ranges.num_clients * 2**window.shift
        assert window.top < ranges.full_width.bits


def test_a_packed_sum_has_the_size_of_an_unwrapped_one():
    federation = Federation(DEFAULT, draw_updates(DEFAULT, 0, 100), 0)
    terms = [Term(weight, 0.5, federation.model) for weight in federation.weights]
    size = measure_sum(federation.mean, terms, DEFAULT)
    assert size == federation.unwrap(DEFAULT.full_width).size


def test_values_that_are_not_finite_are_quantized_to_the_limits():
    values = np.array([-np.inf, np.inf, np.nan, 1e300, 0.0])
    levels = DEFAULT.levels
    assert list(DEFAULT.quantize(values, 5, 0.5)) == [
        0,
        levels,
        levels,
        levels,
        levels / 2,
    ]


@pytest.mark.parametrize(
    ("ranges", "digest"),
    [
        (DEFAULT, "c2d75fdcbf3f2b73"),
        (Ranges(0.3, 100_001, 44, 7.0, 3), "cd956a4479a975b4"),
    ],
)
def test_every_platform_computes_the_same_bytes(ranges, digest):
    raw = np.random.PCG64(1).random_raw((3, CHUNK + 77))
    model = ((raw[0] % 2001).astype(np.float32) - 1000) / 4096
    plan, window = Plan(ranges, 2**63 + 5, ()), Window(3, 10)
    weight, modulus = ranges.levels // 3, 2**ranges.modulus_bits
    mask = (raw[1] % np.uint64(modulus)).astype(np.int64)
    values = ranges.quantize(model, weight, 0.5) + (raw[2] % 500).astype(np.int64)
    cut = cut_differences((values + mask) % modulus, model, weight, plan, window)
    sent = np.concatenate(list(unpack_bits(cut.window, model.size, window.bits)))
    sums = ((sent.astype(np.int64) << window.shift) - mask) % modulus
    terms = [Term(weight, 0.5, model, cut.checksums)]
    mean, _ = unwrap_sum(ranges.compute_mean(sums, 1, weight), terms, plan, window)
    assert hashlib.sha256(b"".join((*cut, mean.tobytes()))).hexdigest()[:16] == digest
