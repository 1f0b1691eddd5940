"""Runs the contract checks on every compressor, on each available device."""

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank.numerics.lloyd_max import normal_levels
from fl_lowrank.tools import checks
from fl_lowrank.types import Compressor
from tests.support.contract_inputs import FIRST, KERNEL, OtherCpu
from tests.support.instances import INSTANCES

ALL_LAWS = (*checks.LAWS, *checks.STATISTICAL_LAWS)


@pytest.mark.parametrize("compressor", FIRST.values(), ids=str)
def test_every_class_passes_the_contract_checks(compressor: Compressor) -> None:
    """This quick variant omits statistical checks, and extreme shapes and values."""
    skipped = [
        *checks.STATISTICAL_LAWS,
        checks.check_handles_scalar_empty_and_one,
        checks.check_large_and_tiny_numbers,
    ]
    checks.check_all(compressor, [KERNEL], [torch.float16], except_laws=skipped)


@pytest.mark.gpu
@pytest.mark.parametrize("compressor", INSTANCES, ids=str)
def test_contract_holds_on_cuda(compressor: Compressor) -> None:
    checks.check_all(compressor, device="cuda")


def test_check_grid_covers_every_shape_and_dtype() -> None:
    tried = set(checks.grid(checks.check_decodes_from_bytes_alone))
    assert tried == {(s, d) for s in checks.SHAPES for d in checks.DTYPES}
    for law in ALL_LAWS:
        assert {d for _, d in checks.grid(law)} == set(checks.DTYPES)


@pytest.mark.parametrize(
    "spec",
    [
        "waterfill(overall=0.3)",
        "waterfill(step=1e-9)",
        "svd(rank=1)",
        "tucker(rank=2)",
        "eden(bits=8.0)",
    ],
)
def test_float64_decodes_to_the_same_bits_on_another_cpu(spec: str) -> None:
    draws = fll.rng.stream(5)
    x = (draws.normal(40, 3) @ draws.child(1).normal(3, 500)).double()
    x[:, 0] = 0.0
    payload, _ = fll.parse(spec).encode(x, {}, draws)
    normal_levels.cache_clear()
    with OtherCpu():
        found = fll.decode(payload)
    normal_levels.cache_clear()
    assert torch.equal(found.view(torch.int64), fll.decode(payload).view(torch.int64))
