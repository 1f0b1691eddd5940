"""On a real update, a byte budget has less error than fixed settings of its size."""

import pytest
import torch

from benchmarks import allocation
from benchmarks.tasks import real_models


def test_no_fixed_setting_beats_the_budget_on_digits(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert allocation.main(["digits-cnn"]) == 0
    assert "Budget:" in capsys.readouterr().out


def test_updates_omit_lossless_arrays() -> None:
    assert real_models.available("digits-cnn") == ["digits-cnn"]
    update = real_models.real_update("digits-cnn", seed=1)
    assert sum(x.numel() for x in update.values()) == 55_018
    assert all(x.any() for x in update.values())
    again = real_models.real_update("digits-cnn", seed=1)
    assert all(torch.equal(update[name], again[name]) for name in update)
