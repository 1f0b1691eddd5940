"""Tests of both uniform quantizers: tight bounds, including the rounding of scales."""

import math

import pytest
import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank import Contractive, Uniform, UniformStochastic
from fl_lowrank.errors import InputError
from tests.support.compressing import (
    encode,
    error,
    moments,
    omega,
    send,
    signs,
)


def bound(compressor: Uniform, d: int) -> float:
    """Return the declared relative squared error."""
    guarantee = compressor.guarantee((d,))
    assert isinstance(guarantee, Contractive)
    return 1.0 - guarantee.delta


def exact_error(bits: int, m: int) -> float:
    s = 2 ** (bits - 1) - 1
    return (m - 1) / (4 * s**2 + m - 1)


def spike_and(rest: float, spike: float, m: int, blocks: int = 1) -> Tensor:
    """Return blocks of one large entry and m - 1 equal ones with random signs."""
    x = rest * signs(m * blocks).reshape(blocks, m)
    x[:, m // 2] = -spike
    return x.reshape(-1)


def worst_inputs(d: int, bits: int) -> dict[str, Tensor]:
    """Return the inputs with the largest errors."""
    s = max(2 ** (bits - 1) - 1, 1)
    normal = fll.rng.stream(30).normal(d)
    return {
        "normal": normal,
        "heavy": normal**5,
        "all equal": 0.7 * signs(d),
        "spike and half steps": spike_and(0.4999, s, d),
        "spike between float16 numbers": spike_and(0.4999, s * (1 + 2.0**-11.1), d),
        "one hot": spike_and(0.0, 0.3, d),
        "sparse": torch.where(normal >= normal.quantile(0.9), normal, 0.0),
    }


@pytest.mark.parametrize("bits", [1, 2, 3, 4, 8, 12, 16])
@pytest.mark.parametrize(("d", "block"), [(1, 256), (64, 64), (1009, 64), (700, 7000)])
def test_error_is_at_most_declared_for_any_input(bits: int, d: int, block: int) -> None:
    c = Uniform(bits, block)
    for name, x in worst_inputs(d, bits).items():
        # Each decoded value is rounded to float32, by up to 2^-24.
        assert error(x, send(c, x)) <= bound(c, d) * (1 + 1e-6) + 2.0**-46, name


@pytest.mark.parametrize("bits", [2, 4, 8])
@pytest.mark.parametrize("m", [64, 256, 4096])
@pytest.mark.parametrize("blocks", [1, 3])
def test_bound_is_attained_by_a_spike_and_half_steps(
    bits: int, m: int, blocks: int
) -> None:
    """The other entries lie just below half a step, so only the spike is nonzero."""
    s = 2 ** (bits - 1) - 1
    x = spike_and(0.5 - 2.0**-20, s, m, blocks)
    c = Uniform(bits, m)
    found = error(x, send(c, x))
    assert found == pytest.approx(exact_error(bits, m), rel=1e-5)
    # Rounding lengthens a step by up to 2^-10, and moves the spike by half a step.
    assert found <= bound(c, m * blocks)
    assert bound(c, m * blocks) <= exact_error(bits, m) * (1 + 2.0**-9 + 1 / (m - 1))


def test_declared_bounds_have_the_expected_values() -> None:
    assert bound(Uniform(4, 256), 256) == pytest.approx(0.5654, abs=1e-4)
    assert bound(Uniform(4, 4096), 4096) == pytest.approx(0.9543, abs=1e-4)
    assert bound(Uniform(8, 256), 256) == pytest.approx(0.003937, abs=1e-6)
    assert omega(UniformStochastic(4, 256), 256) == pytest.approx(0.745, abs=1e-3)
    assert omega(UniformStochastic(8, 4096), 4096) == pytest.approx(0.060, abs=1e-3)


@pytest.mark.parametrize("bits", [12, 16])
def test_bound_accounts_for_the_rounding_of_scales(bits: int) -> None:
    """A step just above a float16 value is rounded up by nearly 2^-10."""
    m, s = 64, 2 ** (bits - 1) - 1
    step = 1.0 + 2.0**-10
    spike = s * (1.0 + 1e-6)
    spike -= (spike / step - math.floor(spike / step) - 0.5) * step  # between levels
    x = spike_and((0.5 - 2.0**-12) * step, spike, m, blocks=2)
    c = Uniform(bits, m)
    found = error(x, send(c, x))
    assert found > exact_error(bits, m) * (1 + 1 / m)
    assert found == pytest.approx(bound(c, 2 * m), rel=2e-2)
    assert found <= bound(c, 2 * m)


@pytest.mark.parametrize("bits", range(2, 17))
def test_no_level_exceeds_the_largest_level(bits: int) -> None:
    s = 2 ** (bits - 1) - 1
    for c in (Uniform(bits, 100), UniformStochastic(bits, 100)):
        for key in range(5):
            x = fll.rng.stream(31, key).normal(1950)
            payload = encode(c, x, key)
            levels = payload.tensor("levels")
            assert int(levels.abs().max()) <= s
            assert levels.abs().reshape(-1, 50).amax().item() >= s - s * 2.0**-10 - 1


@pytest.mark.parametrize("magnitude", [1e-43, 1e-38, 1e-20, 1e20, 3e38])
def test_error_bound_holds_at_extreme_magnitudes(magnitude: float) -> None:
    """The tolerance allows for the low precision of subnormal float32 values."""
    for bits in (1, 4, 9):
        c = Uniform(bits, 64)
        x = fll.rng.stream(32).normal(1000).clamp(-3, 3) / 3 * magnitude
        off = math.sqrt(error(x, send(c, x)) * float(x.double().square().sum()))
        allowed = math.sqrt(bound(c, 1000)) * float(x.double().norm())
        assert off <= allowed * (1 + 1e-6) + 1e-45 * 32


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
def test_uniform_supports_other_dtypes(dtype: torch.dtype) -> None:
    peak = torch.finfo(dtype).max
    x = (fll.rng.stream(33).normal(1000).double().clamp(-3, 3) / 3 * peak).to(dtype)
    y = send(Uniform(8, 64), x)
    assert error(x, y) <= bound(Uniform(8, 64), 1000) + torch.finfo(dtype).eps ** 2


def test_error_bound_holds_for_blocks_of_very_different_magnitudes() -> None:
    """Scales are sent in float32 if float16 would flush the small ones to zero."""
    c = Uniform(6, 100)
    for small, width in ((1e-3, 2), (1e-9, 4), (1e-25, 4)):
        sizes = torch.tensor([1.0, small, 0.3, 0.0]).repeat_interleave(100)
        x = fll.rng.stream(34).normal(400) * sizes
        payload = encode(c, x)
        assert payload.tensor("scales").element_size() == width
        y = send(c, x)
        for k in range(3):
            part = slice(100 * k, 100 * (k + 1))
            assert error(x[part], y[part]) <= bound(c, 400) * (1 + 1e-6)
        assert not y[300:].any()


def test_blocks_too_small_for_any_scale_become_zero() -> None:
    x = torch.cat((torch.ones(8), torch.full((8,), 1e-30))).double() * 1e200
    x[8:] *= 1e-200
    for c in (Uniform(4, 8), UniformStochastic(4, 8), Uniform(1, 8)):
        y = send(c, x)
        assert torch.allclose(y[:8].abs(), x[:8], rtol=1e-3)
        assert not y[8:].any()


def test_blocks_are_quantized_independently() -> None:
    """The last block is shorter, and is not padded."""
    x = fll.rng.stream(35).normal(250)
    c = Uniform(5, 100)
    whole = send(c, x)
    payload = encode(c, x)
    assert payload.tensor("scales").numel() == 3
    assert payload.tensor("levels").numel() == 250
    changed = torch.cat((x[:200], 2 * x[200:]))
    assert torch.equal(send(c, changed)[:200], whole[:200])
    assert torch.equal(send(c, x[:200]), whole[:200])


def test_least_squares_scale_never_increases_the_error() -> None:
    """The least-squares scale is compared with the original step."""
    x = fll.rng.stream(36).normal(1000)
    for bits in (2, 3, 8):
        c = Uniform(bits, 250)
        payload = encode(c, x)
        peaks = x.reshape(4, 250).abs().amax(1, keepdim=True)
        steps = peaks / (2 ** (bits - 1) - 1)
        plain = payload.tensor("levels").reshape(4, 250) * steps
        assert error(x, send(c, x)) <= error(x, plain.reshape(-1)) * (1 + 1e-4)
    assert error(x, send(Uniform(2, 250), x)) < 0.6


@pytest.mark.parametrize("bits", [2, 4, 8])
@pytest.mark.parametrize("m", [64, 2048])
def test_variance_is_attained_by_a_spike_and_a_constant(bits: int, m: int) -> None:
    """150 draws for small blocks and 30 for large ones, at 5 sigma."""
    s = 2 ** (bits - 1) - 1
    expected = (math.sqrt(m - 1 + s**2) - s) / (2 * s)
    x = spike_and(1 / (2 * (1 + expected)), s, m, blocks=2)
    c = UniformStochastic(bits, m)
    mean, sigma = moments(c, x, 150 if m < 100 else 30)
    assert mean == pytest.approx(expected, abs=5 * sigma)
    assert 5 * sigma < 0.1 * expected
    # Rounding lengthens a step by up to 2^-10, and adds step^2 / 4 for the spike.
    assert expected <= omega(c, 2 * m) <= expected * (1 + 2.0**-9 + 1 / (m - 1))
    assert omega(c, m) == pytest.approx(expected, rel=1e-5)


def test_a_step_between_float16_numbers_makes_the_spike_vary() -> None:
    """The largest entry lies midway between two levels; 100 draws at 5 sigma."""
    m, s = 16, 2**15 - 1
    step = 1.0 + 2.0**-10
    spike = (math.floor(s / step) + 0.5) * step
    x = spike_and(0.5 * step, spike, m, blocks=2)
    c = UniformStochastic(16, m)
    mean, sigma = moments(c, x, 100)
    assert mean == pytest.approx(omega(c, 2 * m), abs=5 * sigma, rel=5e-3)
    assert mean > (math.sqrt(m - 1 + s**2) - s) / (2 * s) * (1 + 0.5 / m)


@pytest.mark.parametrize("bits", [1, 2, 5, 16])
def test_stochastic_rounding_has_the_unbiased_probability(bits: int) -> None:
    """20,000 equal entries at 5 sigma; each false-alarm rate is 6e-7."""
    n = 20_000
    s = 2 ** (bits - 1) - 1
    for share in (0.1, 0.5, 0.8):
        value = (s // 2 + share) / s if s else 2 * share - 1
        x = torch.full((n + 1,), value)
        x[-1] = 1.0
        y = send(UniformStochastic(bits, n + 1), x, bits)[:-1]
        low, high = float(y.min()), float(y.max())
        assert len(y.unique()) == 2
        up = float((y == high).sum()) / n
        expected = (value - low) / (high - low)
        assert expected == pytest.approx(share, abs=0.01)
        assert abs(up - expected) < 5 * math.sqrt(share * (1 - share) / n)


def test_one_bit_quantizers_send_signs() -> None:
    """`Uniform` sends the mean magnitude, and `UniformStochastic` the largest."""
    x = fll.rng.stream(37).normal(1000)
    assert torch.equal(send(Uniform(1, 64), x), send("sign(block=64)", x))
    assert bound(Uniform(1, 64), 1000) == pytest.approx(1 - 1 / 64, abs=1e-6)
    one_hot = spike_and(0.0, 2.0, 64)
    y = send(UniformStochastic(1, 64), one_hot)
    assert set(y.tolist()) == {-2.0, 2.0}
    assert error(one_hot, y) == pytest.approx(63, abs=1e-4)
    assert omega(UniformStochastic(1, 64), 64) == pytest.approx(63, rel=1e-6)


@pytest.mark.parametrize("bits", range(1, 17))
def test_bytes_are_at_most_the_packed_size(bits: int) -> None:
    """Uniformly distributed values are the worst case for the entropy coder."""
    d = 30_000
    even = fll.rng.stream(38).uniform(d) * 2 - 1
    normal = fll.rng.stream(39).normal(d)
    for x in (even, normal, normal**5):
        for c in (Uniform(bits), UniformStochastic(bits)):
            payload = encode(c, x)
            size = len(fll.pack(payload))
            scales = payload.tensor("scales")
            packed = bits * d / 8 + scales.numel() * scales.element_size()
            assert size <= packed + 64
    if bits > 2:
        assert size < packed  # of the last input, which is heavy-tailed


def test_values_near_the_dtype_maximum_are_rejected_or_stay_finite() -> None:
    """Rounding a scale up to float16 can push the top level beyond the maximum."""
    x = torch.full((600,), torch.finfo(torch.float32).max)
    x[::2] *= 0.3
    for bits in (1, 8):
        with pytest.raises(InputError, match=r"uniform_stochastic: .*would overflow"):
            encode(UniformStochastic(bits), x)
    assert bool(send(Uniform(8), x).isfinite().all())
