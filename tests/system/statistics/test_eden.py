"""The error, size and bias of EDEN, over many draws."""

import math

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank import Contractive, Eden, EdenContractive
from tests.support.compressing import encode, moments, send
from tests.support.eden_inputs import distributions, worst_inputs

#: Upper limits on the mean error of 20 seeds, at 1 to 4 bits.
MAX_ERRORS = {
    Eden: {1: 0.575, 2: 0.135, 3: 0.0365, 4: 0.0098},
    EdenContractive: {1: 0.366, 2: 0.119, 3: 0.035, 4: 0.0097},
}


@pytest.mark.parametrize(
    ("form", "d", "draws"),
    [
        (Eden, 122_879, 2),
        (EdenContractive, 122_879, 2),
        (Eden, 131_072, 20),
        (EdenContractive, 150_001, 20),
    ],
)
def test_error_and_size_are_within_limits_at_integer_rates(
    form: type[Eden | EdenContractive], d: int, draws: int
) -> None:
    for name, x in distributions(d).items():
        for bits, limit in MAX_ERRORS[form].items():
            mean, _ = moments(form(bits), x, draws)
            assert mean <= limit, (name, bits)
            payload = encode(form(bits), x, 3)
            assert len(fll.pack(payload)) <= 1.01 * bits / 8 * d + 64, (name, bits)


@pytest.mark.parametrize("bits", [0.3, 1, 1.3, 3])
@pytest.mark.parametrize("d", [1, 2, 7, 23])
def test_contraction_bound_holds_on_the_worst_inputs(bits: float, d: int) -> None:
    """Means of 30 draws on the worst inputs, at 5 standard errors."""
    found = EdenContractive(bits).guarantee((d,))
    assert isinstance(found, Contractive)
    assert 0.0 < found.delta < 1.0 or (found.delta, d) == (1.0, 1)
    for name, x in worst_inputs(d).items():
        mean, sigma = moments(EdenContractive(bits), x, 30)
        assert mean <= 1.0 - found.delta + 5 * sigma + 1e-6, name


@pytest.mark.parametrize("bits", [0.5, 1.0])
def test_no_bias_is_found_for_many_entries(bits: float) -> None:
    """60 independent pairs at 5 standard errors; each false-alarm rate is 6e-7."""
    d = 512
    for name in ("two", "half", "powers"):
        x = worst_inputs(d)[name]
        wide = x.to(torch.float64) / x.norm()
        errors = torch.stack([send(Eden(bits), wide, i) - wide for i in range(120)])
        products = (errors[::2] * errors[1::2]).sum(1)
        sigma = float(products.std()) / math.sqrt(60)
        assert abs(float(products.mean())) < 5 * sigma, name
        along = errors @ wide
        assert abs(float(along.mean())) <= 5 * float(along.std()) / 120**0.5 + 1e-9
