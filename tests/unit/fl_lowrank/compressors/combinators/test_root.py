"""Tests that `Root` keeps positive values positive under lossy compression."""

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank import Root
from fl_lowrank.errors import SettingError
from tests.support.compressing import send

DEFAULT = "root(svd(rank=4) >> uniform(bits=8))"


def second_moments() -> torch.Tensor:
    """Return nearly rank-1 squares that span six decades, with some zero rows."""
    rng = fll.rng.stream(5)
    scales = torch.exp(3.0 * rng.normal(60, 1)) * torch.exp(rng.normal(1, 40))
    v = scales * (1.0 + 0.1 * rng.normal(60, 40)).square()
    v[::7] = 0.0
    return v


@pytest.mark.parametrize("text", [DEFAULT, "root(natural)", "root(uniform(bits=4))"])
def test_no_entry_falls_below_the_floor(text: str) -> None:
    v = second_moments()
    root = send(fll.parse(text), v).sqrt()
    assert float(root.min()) >= 0.09 * float(root.mean())
    assert float((root - v.sqrt()).norm() / v.sqrt().norm()) < 0.2


def test_floor_is_configurable() -> None:
    v = second_moments()
    root = send(fll.parse("root(f16(), floor=0.5)"), v).sqrt()
    half_the_mean = 0.5 * float(v.sqrt().mean())
    assert float(root.min()) == pytest.approx(half_the_mean, rel=1e-3)


@pytest.mark.parametrize(
    "inner",
    [
        "topk(fraction=0.5)",
        "ecsq(nmse=0.01)",
        "sketch(fraction=0.1)",
        "uniform(bits=2)",
        "svd(rank=2) >> topk(fraction=0.5)",
        "by_size(threshold=9, small=sign(), large=f16())",
    ],
)
def test_compressors_that_zero_many_entries_are_rejected(inner: str) -> None:
    with pytest.raises(SettingError, match="dividing by them unstable"):
        fll.parse(f"root({inner})")
    assert isinstance(fll.parse(DEFAULT), Root)
