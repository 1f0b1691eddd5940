"""Property-based tests of the error bounds of deterministic compressors."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from fl_lowrank import Contractive, Ecsq, Sketch, SparseDithering, Spherical, Uniform
from tests.support.compressing import error, send

COMPRESSORS = {
    "ecsq": st.builds(Ecsq, nmse=st.floats(1e-5, 0.99)),
    "sketch": st.builds(Sketch, k=st.integers(1, 60), bits=st.integers(1, 12)),
    "sparse_dithering": st.builds(SparseDithering, nu=st.floats(0.01, 0.99)),
    "spherical": st.builds(
        Spherical, alpha=st.floats(0.2, 0.95), block=st.integers(2, 8)
    ),
    "uniform": st.builds(Uniform, bits=st.integers(1, 16), block=st.integers(1, 50)),
}


@pytest.mark.parametrize("name", COMPRESSORS)
@given(data=st.data())
def test_error_is_at_most_guaranteed(name: str, data: st.DataObject) -> None:
    compressor = data.draw(COMPRESSORS[name])
    numbers = st.floats(-1e6, 1e6, width=32)
    x = torch.tensor(data.draw(st.lists(numbers, min_size=1, max_size=60)))
    if x.any():
        guarantee = compressor.guarantee(tuple(x.shape))
        assert isinstance(guarantee, Contractive)
        # Allow for rounding in float32, including subnormal values.
        slack = 2.0**-46 + 1e-44 * x.numel() / float(x.abs().max())
        allowed = (1 - guarantee.delta) * (1 + 1e-5) + slack
        assert error(x, send(compressor, x)) <= allowed
