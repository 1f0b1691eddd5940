"""The relay keeps the mean under many histories of faults."""

import pytest

from tests.support.consensus_network import (
    Training,
    idle,
    noisy,
    pulled,
)
from tests.support.relayed_algorithms import ALGORITHMS, ALL_EDGES, make_network


def drift(name: str, num_rounds: int, loss: float, train: Training) -> float:
    """Return the largest relative drift of the mean, counting pending corrections."""
    network, edges = make_network(name, loss)
    worst = 0.0
    for step in range(num_rounds):
        network.round(step, edges(step), train)
        if step % 10 == 9 or step == num_rounds - 1:
            worst = max(worst, float(network.missing().norm() / network.total.norm()))
    assert network.num_mixed > num_rounds / 3
    # Check the mean of the models alone, after delivering all corrections.
    network.loss = 0.0
    network.round(num_rounds, ALL_EDGES, idle)
    final_drift = float(
        (network.models().sum(dim=0) - network.total).norm() / network.total.norm()
    )
    return max(worst, final_drift)


@pytest.mark.parametrize("name", ALGORITHMS)
@pytest.mark.parametrize("loss", [0.0, 0.2])
@pytest.mark.parametrize("train", [noisy(0.03), pulled], ids=["noise", "pull"])
def test_mean_with_pending_corrections_is_preserved(
    name: str, loss: float, train: Training
) -> None:
    assert drift(name, 24, loss, train) < 1e-13


def test_mean_with_pending_corrections_is_preserved_over_many_rounds() -> None:
    found = drift("consensus", 300, 0.2, pulled)
    print(f"the mean has moved by {found:.2g} of its norm")
    assert found < 3e-14  # at most 1e-16 per round
