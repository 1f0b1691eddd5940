"""The app in ``examples/quickstart`` learns, and sends little."""

from __future__ import annotations

import functools
import tomllib

import pytest
import torch
from sklearn import datasets

from tests.examples import FOLDER, run


def learn(num_rounds: int, patch: pytest.MonkeyPatch) -> tuple[float, float]:
    """Give the accuracy at the end, and the share of bytes that the last round sent."""
    project = tomllib.loads((FOLDER / "quickstart" / "pyproject.toml").read_text())
    config = project["tool"]["flwr"]["app"]["config"] | {"num-rounds": num_rounds}
    # Half of the time would go into reading the same file for every message.
    patch.setattr(datasets, "load_digits", functools.cache(datasets.load_digits))
    torch.manual_seed(0)
    strategy, result = run("quickstart", 10, config, patch)
    last = result.evaluate_metrics_clientapp[num_rounds]
    sent = strategy.ledger.round(num_rounds)
    print(last, strategy.ledger.summary())
    return float(last["accuracy"]), sent["bytes_up"] / sent["bytes_up_dense"]


def test_quickstart_trains_with_compressed_updates(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    accuracy, share = learn(2, monkeypatch)  # a single one would lose nothing
    assert accuracy > 0.1  # by chance
    assert share < 0.1


@pytest.mark.slow
def test_digits_are_learnt(monkeypatch: pytest.MonkeyPatch) -> None:
    accuracy, share = learn(7, monkeypatch)
    assert accuracy > 0.85
    assert share < 1 / 30
