"""Feedback state is scaled by the learning rate.

The clients are those of `federation`: heterogeneous quadratics with a few local steps.
"""

from collections.abc import Iterable

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import REQUEST_KEY, Request
from tests.support.small_runs import (
    DIM,
    NUM_NODES,
    fedavg_by_hand,
    local_steps,
    num_examples,
    quadratic_app,
    record_requests,
    train,
)

INITIAL_LR = 0.3
DROP = 0.01


class Dropping(FedAvg):
    """Divides the clients' learning rate by 100 from round ``drop_at`` on."""

    def __init__(self, drop_at: int) -> None:
        super().__init__(
            fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1
        )
        self.drop_at = drop_at

    def lr(self, server_round: int) -> float:
        return INITIAL_LR if server_round < self.drop_at else INITIAL_LR * DROP

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        config["lr"] = self.lr(server_round)
        return super().configure_train(server_round, arrays, config, grid)


def models(
    inner: Dropping, uplink: str, feedback: str, scale_key: str, num_rounds: int
) -> list[np.ndarray]:
    """Return the initial model and the model after each round."""
    seen: list[np.ndarray] = []

    def evaluate(server_round: int, arrays: ArrayRecord) -> None:
        del server_round
        seen.append(arrays["w"].numpy().astype(np.float64))

    strategy = Compressed(inner, uplink, feedback, scale_key=scale_key, seed=0)
    config = ConfigRecord()
    train(strategy, num_rounds=num_rounds, config=config, evaluate_fn=evaluate)
    return seen


@pytest.mark.parametrize("num_nodes", [1, 2, NUM_NODES])
@pytest.mark.parametrize("key", ["lr", "no such key"])
def test_a_large_learning_rate_increase_rejects_no_client(
    num_nodes: int, key: str
) -> None:
    """This happens in a warm-up, and must also work without a valid ``scale_key``."""

    class Warming(Dropping):
        def lr(self, server_round: int) -> float:
            return 1e-6 if server_round == 1 else INITIAL_LR

    strategy = Compressed(Warming(0), "identity()", scale_key=key, seed=0)
    found = train(strategy, num_rounds=3, num_nodes=num_nodes, config=ConfigRecord())
    expected = fedavg_by_hand(2, range(num_nodes), INITIAL_LR)
    np.testing.assert_allclose(found.arrays["w"].numpy(), expected, atol=1e-4)
    assert not strategy.ledger.round(2)["dropped"]


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
def test_feedback_state_shrinks_with_the_learning_rate(feedback: str) -> None:
    """With a coarse compressor, most of an update soon comes from feedback state."""

    def moves(scale_key: str) -> np.ndarray:
        w = models(Dropping(5), "*: topk(k=2)", feedback, scale_key, 5)
        return np.linalg.norm(np.diff(w, axis=0), axis=1)[-2:]

    first, second = moves("lr")
    assert 0.3 * DROP * first < second < 3.0 * DROP * first
    # Unscaled, the state enters the model at the size of the old learning rate.
    first, second = moves("no such key")
    assert second > 30.0 * DROP * first


def test_a_learning_rate_drop_does_not_increase_the_error_of_ef21() -> None:
    """Measured: 0.035 before the drop and 0.029 at the end, or 0.35 without scaling."""
    drop_at, num_rounds = 20, 40
    inner = Dropping(drop_at)
    exact = [np.zeros(DIM)]
    weights = [num_examples(i) for i in range(NUM_NODES)]
    for round_ in range(1, num_rounds + 1):
        steps = [local_steps(exact[-1], i, inner.lr(round_)) for i in range(NUM_NODES)]
        exact.append(np.average(steps, axis=0, weights=weights))

    def errors(scale_key: str) -> tuple[float, float]:
        w = models(inner, "*: topk(fraction=0.2)", "ef21", scale_key, num_rounds)
        relative = [
            float(np.linalg.norm(x - y) / np.linalg.norm(y))
            for x, y in zip(w[1:], exact[1:], strict=True)
        ]
        return relative[drop_at - 2], relative[-1]

    before, after = errors("lr")
    unscaled_before, unscaled_after = errors("no such key")
    assert before < 0.05
    assert after < 1.2 * before
    assert unscaled_before == pytest.approx(before, rel=1e-3)
    assert unscaled_after > 5.0 * unscaled_before


def test_the_scale_equals_the_learning_rate_in_the_config() -> None:
    grid = LoopbackGrid(quadratic_app(), 2)
    requests = record_requests(grid)
    train(
        Compressed(Dropping(2), "identity()", seed=0), grid=grid, config=ConfigRecord()
    )
    scales = [request.learning_rate for request in requests]
    assert scales == [INITIAL_LR] * 2 + [INITIAL_LR * DROP] * 2


def test_clients_may_have_different_learning_rates() -> None:
    """The mean is of unscaled updates; each residual uses its client's scale."""
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)

    class MixedLearningRates(FedAvg):
        """Gives every second client 1% of the learning rate."""

        def configure_train(self, server_round, arrays, config, grid):
            messages = list(super().configure_train(server_round, arrays, config, grid))
            nodes = sorted(grid.get_node_ids())
            for message in messages:
                is_slow = nodes.index(message.metadata.dst_node_id) % 2
                lr = INITIAL_LR * DROP if is_slow else INITIAL_LR
                client_config = ConfigRecord({"server-round": server_round, "lr": lr})
                message.content = RecordDict(
                    {"arrays": arrays, "config": client_config}
                )
            return messages

    def trained(fraction: float, *settings: str) -> np.ndarray:
        inner = MixedLearningRates(fraction_train=fraction, fraction_evaluate=0.0)
        strategy = Compressed(inner, *settings, seed=0) if settings else inner
        arrays = train(strategy, grid=grid, num_rounds=40).arrays
        return np.concatenate([x.numpy().reshape(-1) for x in arrays.values()])

    plain = trained(1.0)
    np.testing.assert_allclose(trained(1.0, "identity()"), plain, atol=1e-5)
    distance = np.linalg.norm(trained(0.5, "topk(fraction=0.5)") - plain)
    assert distance < np.linalg.norm(plain)  # it has not diverged


@pytest.mark.parametrize("lr", [0, -1.0, float("nan"), float("inf"), "fast", True])
def test_an_invalid_learning_rate_gives_a_scale_of_one(lr: object) -> None:
    grid = LoopbackGrid(quadratic_app(), 2)
    scales: list[float] = []

    def record_scale(message: Message) -> None:
        config = message.content.get("config", {})
        if REQUEST_KEY in config:
            scales.append(Request.unpack(config[REQUEST_KEY]).learning_rate)
            config["lr"] = 0.1

    grid.on_request = record_scale
    config = ConfigRecord({"lr": lr})
    train(
        Compressed(FedAvg(), "identity()", seed=0),
        grid=grid,
        config=config,
        num_rounds=1,
    )
    assert scales == [1.0] * 4
