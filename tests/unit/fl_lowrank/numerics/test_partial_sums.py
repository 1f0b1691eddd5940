"""Tests for accumulating payloads into a tensor."""

import pytest
import torch

import fl_lowrank as fl


@pytest.mark.parametrize("spec", ["ecsq(nmse=0.1)", "topk(fraction=0.1)", "f16()"])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
@pytest.mark.parametrize("is_transposed", [False, True])
def test_accumulate_supports_any_dtype_and_strides(
    spec: str, dtype: torch.dtype, is_transposed: bool
) -> None:
    """The tensor is large enough for symbols to be added in their packed form."""
    x = fl.rng.Rng(0).normal(128, 160)
    sent, _ = fl.parse(spec).encode(x, {}, fl.rng.Rng(1))
    payload = fl.unpack(fl.pack(sent))
    total = torch.zeros(160, 128, dtype=dtype)
    total = total.T if is_transposed else total.view(128, 160)
    fl.accumulate([payload], [0.5], total)
    expected = 0.5 * fl.decode(payload)
    torch.testing.assert_close(total.float(), expected, rtol=0.01, atol=1e-6)
