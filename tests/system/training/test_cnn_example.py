"""The CNN example reaches its accuracy, with compressed updates."""

import functools
import tomllib

import pytest
import torch
from sklearn import datasets

from tests.support.examples import FOLDER, run


def learn(
    num_rounds: int, num_clients: int, patch: pytest.MonkeyPatch
) -> tuple[float, float]:
    """Return the final accuracy, and the last round's sent over dense uplink bytes."""
    project = tomllib.loads((FOLDER / "quickstart" / "pyproject.toml").read_text())
    config = project["tool"]["flwr"]["app"]["config"] | {"num-rounds": num_rounds}
    # Reloading the dataset for every message would take half of the time.
    patch.setattr(datasets, "load_digits", functools.cache(datasets.load_digits))
    torch.manual_seed(0)
    strategy, result = run("quickstart", num_clients, config, patch)
    last = result.evaluate_metrics_clientapp[num_rounds]
    sent = strategy.ledger.round(num_rounds)
    print(last, strategy.ledger.summary())
    return float(last["accuracy"]), sent["bytes_up"] / sent["bytes_up_dense"]


def test_the_cnn_example_reaches_its_accuracy_and_compression(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    accuracy, share = learn(7, 10, monkeypatch)
    assert accuracy > 0.85
    assert share < 1 / 30
