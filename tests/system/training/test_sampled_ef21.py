"""EF21 is stable if few clients train in each round."""

from collections.abc import Iterator

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord
from flwr.serverapp.strategy import FedAvg
from torch import Tensor

from fl_lowrank.feedback_state.server import AggregatedFeedbackState
from fl_lowrank.strategies import Compressed
from tests.support.small_runs import (
    fedavg_by_hand,
    train,
)


def sampled_distances(num_rounds: int = 60) -> list[float]:
    """Return EF21's relative distances to the optimum, sampling 25% of 20 clients."""
    optimum = fedavg_by_hand(300, range(20), lr=0.5)
    distances: list[float] = []

    def evaluate(server_round: int, arrays: ArrayRecord) -> None:
        del server_round
        w = arrays["w"].numpy()
        distances.append(float(np.linalg.norm(w - optimum) / np.linalg.norm(optimum)))

    inner = FedAvg(fraction_train=0.25, fraction_evaluate=0.0)
    train(
        Compressed(inner, "*: topk(fraction=0.3)", "ef21", seed=0),
        num_nodes=20,
        num_rounds=num_rounds,
        evaluate_fn=evaluate,
        config=ConfigRecord({"lr": 0.5}),
    )
    return distances


def test_ef21_with_sampled_clients_is_stable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Measured: 0.011 at the end; without the participation factor 0.06, unstable."""
    distances = sampled_distances()
    assert max(distances) < 1.3
    assert max(distances[-10:]) < 0.03

    with_factor = AggregatedFeedbackState.estimate_mean_update

    def without_factor(state: AggregatedFeedbackState, name: str) -> Iterator[Tensor]:
        changed = {s.client: s.weight for s in state.staged}
        known = {c: m.num_examples for c, m in state.clients.items() if m.applied}
        participation = sum(changed.values()) / sum((known | changed).values())
        for part in with_factor(state, name):
            yield part / participation

    monkeypatch.setattr(AggregatedFeedbackState, "estimate_mean_update", without_factor)
    oscillating = sampled_distances()
    assert max(oscillating) > max(distances)
    assert np.mean(oscillating[-10:]) > 2.0 * np.mean(distances[-10:])
