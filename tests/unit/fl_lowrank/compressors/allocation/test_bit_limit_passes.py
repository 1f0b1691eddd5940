"""A message at the bit limit is encoded once, also where its size jumps."""

import pytest
import torch

from fl_lowrank import ModelCodec
from fl_lowrank.compressors.allocation import bit_limit
from fl_lowrank.compressors.allocation.joint_quantizer import JointQuantizer
from fl_lowrank.rng import Rng

SHAPE, RANK = (300, 600), 48


def draw_update(seed):
    """Draw a matrix whose size jumps near 1.1 bits, where it starts to send entries."""
    rng = Rng(seed)
    left = rng.child("l").normal(SHAPE[0], RANK) * torch.arange(1, RANK + 1) ** -0.6
    signal = left @ rng.child("r").normal(RANK, SHAPE[1])
    return {"w": signal + 0.35 * rng.normal(*SHAPE)}


@pytest.fixture
def passes(monkeypatch):
    """Return the list of the steps with which messages have been quantized."""
    quantize, steps = JointQuantizer.quantize, []

    def record(quantizer, step):
        steps.append(step)
        return quantize(quantizer, step)

    monkeypatch.setattr(JointQuantizer, "quantize", record)
    monkeypatch.setattr(bit_limit, "MIN_LIMIT_BYTES", 1000)  # for a small matrix
    return steps


@pytest.mark.parametrize("bits", [1.0, 1.1])
def test_a_size_near_the_limit_is_accepted(bits, passes):
    """With a band of 95% to 100%, these three messages take 13 passes."""
    codec = ModelCodec("waterfill(ratio=0.01, nmse=0.003)").with_bit_limit(bits)
    limit, state = bits * SHAPE[0] * SHAPE[1] / 8, {}
    for seed in range(3):
        data, state = codec.encode(draw_update(seed), state, Rng(0))
        assert 0.9 * limit <= len(data) <= 1.11 * limit
    assert len(passes) == 3


@pytest.mark.parametrize(
    "spec", ["waterfill(ratio=0.01, nmse=0.003, most=24750)", "waterfill(bytes=24750)"]
)
def test_a_size_that_the_user_has_written_is_never_exceeded(spec):
    for seed in range(3):
        data, _ = ModelCodec(spec).encode(draw_update(seed), {}, Rng(0))
        assert len(data) <= 24_750


@pytest.mark.parametrize(("bits", "limit"), [(1.0, 250_000), (0.1, 128_000)])
def test_accepted_sizes_surround_the_limit(bits, limit):
    numel = 2_000_000
    assert bit_limit.compute_byte_limit(bits, numel) == limit
    low, high = map(round, bit_limit.compute_accepted_sizes(limit))
    assert low < limit < high


def test_a_small_model_has_no_limit():
    assert bit_limit.compute_byte_limit(1.0, 128_000) is None
