"""Tests that `Budget` never exceeds its byte limit, and uses most of it."""

import math
import re

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank import Budget, Contractive
from fl_lowrank.errors import InputError, SettingError
from tests.support.compressing import error, send, signs

RNG = fll.rng.stream(0, "budget")


def tensors() -> dict[str, torch.Tensor]:
    """Return typical tensors, and tensors whose coarsest messages are large."""
    normal = fll.rng.stream(80).normal(60, 50)
    return {
        "normal": normal,
        "heavy": normal**5,
        "all equal": signs(3000).reshape(60, 50),
        "89% equal": torch.where(
            torch.arange(3000) % 9 == 0, normal.ravel(), signs(3000)
        ),
        "one hot": torch.eye(1, 3000).reshape(60, 50),
        "low rank": torch.outer(normal[:, 0], normal[0]),
        "zero": torch.zeros(60, 50),
        "single": torch.tensor(-3.5),
        "empty": torch.zeros(0, 7),
        "double": 1e200 * normal.double(),
        "subnormal": 1e-42 * normal,
        "half": normal.to(torch.float16),
    }


def size(compressor: fll.Compressor, x: torch.Tensor) -> int:
    return len(fll.pack(compressor.encode(x, {}, RNG)[0]))


@pytest.mark.parametrize("method", ["dither", "topk"])
def test_messages_fit_the_budget_and_error_falls_as_it_grows(method: str) -> None:
    for name, x in tensors().items():
        last = 1.0
        for limit in (48, 120, 1500, 10**6):
            assert size(Budget(limit, method), x) <= limit, name
            if x.any():
                found = error(x, send(Budget(limit, method), x))
                assert found <= last + 1e-9, name
                last = found
    for name in ("normal", "heavy"):  # these tensors can fill any budget
        for limit in (100, 700):
            assert size(Budget(limit, method), tensors()[name]) >= 0.93 * limit, name


def test_too_small_budget_reports_the_missing_bytes() -> None:
    for name, x in tensors().items():
        with pytest.raises(InputError, match="budget: 9 bytes are too few") as caught:
            Budget(9).encode(x, {}, RNG)
        (more,) = re.findall(r"needs (\d+) more", str(caught.value))
        assert int(more) < 41, name
        assert size(Budget(9 + int(more)), x) <= 9 + int(more), name


def test_guarantees_hold_at_the_smallest_budget() -> None:
    """The worst case: all magnitudes are equal, and barely one entry fits."""
    for d in (2, 7, 300, 5000):
        x = signs(d)
        for method, delta in (("topk", 8 / 9 / d), ("dither", 1 / 3 / d)):
            c = Budget(48, method)
            guarantee = c.guarantee((d,))
            assert isinstance(guarantee, Contractive)
            assert guarantee.delta == pytest.approx(delta)
            assert error(x, send(c, x)) <= 1 - delta


def test_invalid_settings_are_rejected() -> None:
    for bad in (0, -3, 10**30):
        with pytest.raises(SettingError, match=r"budget: expected bytes in \[1, 2\^62"):
            Budget(bad)
    with pytest.raises(SettingError, match="no method 'magic'; expected one of dither"):
        Budget(99, "magic")
    with pytest.raises(InputError, match="expected finite"):
        Budget(99).encode(torch.tensor([1.0, math.nan]), {}, RNG)
    with pytest.raises(InputError, match="expected float16"):
        Budget(99).encode(torch.tensor([1, 2]), {}, RNG)
