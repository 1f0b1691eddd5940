"""Large tensors are rounded in chunks, each of which needs its own random numbers."""

import pytest
import torch

from tests.support.compressing import send

SIZE = 2**19  # two of the largest chunks


@pytest.mark.parametrize(
    "spec",
    [
        "sparse_dithering_unbiased()",
        "dither_unbiased(nmse=0.1)",
        "natural_stochastic()",
        "terngrad()",
        "uniform_stochastic(bits=4)",
    ],
)
def test_the_errors_of_two_equal_halves_are_uncorrelated(spec: str) -> None:
    half = torch.randn(SIZE // 2, generator=torch.Generator().manual_seed(0))
    x = half.repeat(2)
    errors = (send(spec, x, key=1) - x).reshape(2, -1)
    # Independent errors have a correlation of about 0.002, and repeated ones of 1.
    assert abs(torch.corrcoef(errors)[0, 1]) < 0.05
