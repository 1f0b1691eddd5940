"""Any finite update can be encoded, whatever quantization step the server sets."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from fl_lowrank import ModelCodec, rng
from fl_lowrank.compressors import Waterfill
from fl_lowrank.model.codec import layout_of

SHAPES = [(), (1,), (400,), (3000,), (6, 9), (6, 9), (60, 70)]
SPECS = ["waterfill(ratio=0.01, nmse=0.01, most=7000)", "waterfill(ratio=0.01)"]


@st.composite
def tensors(draw: st.DrawFn, dtype: torch.dtype) -> torch.Tensor:
    """Draw a tensor whose magnitudes span any part of the range of its dtype."""
    info = torch.finfo(dtype)
    exponents = st.floats(np.log2(info.tiny * info.eps), np.log2(info.max) - 0.01)
    low, high = sorted([draw(exponents), draw(exponents)])
    shape = draw(st.sampled_from(SHAPES))
    random = np.random.default_rng(draw(st.integers(0, 9)))
    signs = random.choice(draw(st.sampled_from([[1], [-1, 1], [-1, 0, 0, 1]])), shape)
    return torch.tensor(signs * 2.0 ** random.uniform(low, high, shape), dtype=dtype)


@pytest.mark.parametrize(
    "dtype", [torch.float32, torch.float64, torch.float16], ids=str
)
@given(data=st.data())
def test_any_finite_update_encodes(dtype: torch.dtype, data: st.DataObject) -> None:
    drawn = data.draw(st.lists(tensors(dtype), min_size=1, max_size=3))
    update = {str(i): x for i, x in enumerate(drawn)}
    step = data.draw(st.none() | st.floats(-30.0, 5.0).map(lambda e: 10.0**e))
    codec = ModelCodec(
        data.draw(st.sampled_from(SPECS)),
        told=step and Waterfill(overall=step),
    )
    encoded = codec.encode(update, {}, rng.stream(0))
    decoded = codec.decode(encoded[0], layout_of(update))
    assert all(x.isfinite().all() for x in decoded.values())
    assert 0.0 <= encoded.measure_shared_nmse() <= 1.0


@pytest.mark.parametrize("largest", [1, 3, 40])
@pytest.mark.parametrize("spec", SPECS)
def test_step_search_ends_among_subnormal_numbers(spec: str, largest: int) -> None:
    """The search must stop when no float64 value lies between two steps."""
    multiples = np.random.default_rng(0).integers(-largest, largest + 1, 3000)
    update = {"w": torch.from_numpy(multiples * 5e-324)}
    codec = ModelCodec(spec)
    _, state = codec.encode(update, {}, rng.stream(0))
    data, _ = codec.encode(update, state, rng.stream(1))
    error = codec.decode(data, layout_of(update))["w"] - update["w"]
    assert error.abs().max() <= update["w"].abs().max()
