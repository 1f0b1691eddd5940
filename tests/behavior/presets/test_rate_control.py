"""Each client finds the ``waterfill`` step that meets its targets."""

import functools
import random
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

import fl_lowrank as fll
from fl_lowrank.clients import CompressionMod
from fl_lowrank.flower.internals import Mod
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.strategies.ledger import Ledger
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import (
    Killed,
    app_of,
    distance,
    killing,
    logged,
    record_of,
    train,
)

UPLINK = "waterfill(ratio=0.02)"
NUM_NODES, NUM_ROUNDS = 12, 24
SHAPE = 80, 250


@functools.cache
def target(partition: int) -> np.ndarray:
    """Return a client's optimum: a shared low-rank matrix plus its own noise."""
    stream = fll.rng.stream(95)
    common = stream.child("left").normal(80, 3) @ stream.child("right").normal(3, 250)
    return (common + 0.03 * partition * stream.child(partition).normal(*SHAPE)).numpy()


def app(mods: Sequence[Mod]) -> ClientApp:
    """Return an app whose clients move towards their targets."""
    app = ClientApp(mods=list(mods))

    @app.train()
    def train(message: Message, context: Context) -> Message:
        partition = int(context.node_config["partition-id"])
        lr = float(message.content["config"]["lr"])
        w, b = (array.numpy() for array in message.content["arrays"].values())
        w, b = w + lr * (target(partition) - w), b + lr * (1.0 - b)
        message.content["arrays"] = record_of(w=w, b=b)
        examples = 10 + 40 * (partition % 3)
        message.content["metrics"] = MetricRecord({"num-examples": examples})
        del message.content["config"]
        return Message(message.content, reply_to=message)

    return app


class Annealed(FedAvg):
    """Decays the learning rate exponentially, and sets it to 0 in round 9."""

    def configure_train(self, server_round, arrays, config, grid):
        config["lr"] = 0.0 if server_round == 9 else 0.4 * 0.87**server_round
        return super().configure_train(server_round, arrays, config, grid)


def inner(kind: type[FedAvg] = FedAvg) -> FedAvg:
    return kind(fraction_train=0.5, fraction_evaluate=0.0)


def run(strategy: FedAvg | Compressed, mods: Sequence[Mod], **options) -> ArrayRecord:
    arrays = record_of(w=np.zeros(SHAPE, np.float32), b=np.zeros(80, np.float32))
    grid = options.pop("grid", None) or LoopbackGrid(app(mods), NUM_NODES)
    config = ConfigRecord({"lr": 0.2})
    # A single message for this matrix can be 0.2 to 3 times the target size.
    options = {"num_rounds": NUM_ROUNDS} | options
    return train(strategy, grid=grid, arrays=arrays, config=config, **options).arrays


@functools.cache
def plain(kind: type[FedAvg], num_rounds: int = NUM_ROUNDS) -> ArrayRecord:
    """Train without compression."""
    return run(inner(kind), [], num_rounds=num_rounds)


def fraction_sent(ledger: Ledger) -> float:
    """Return the mean reply size over the model size, without 120 header bytes."""
    rounds = ledger.rounds()
    num_replies = sum(r["num_replies"] for r in rounds)
    sent = sum(r["bytes_up"] for r in rounds) - 120 * num_replies
    return sent / num_replies / (4 * 80 * 251)


def is_steady(ledger: Ledger) -> bool:
    """Return whether the uplink changes by less than 1.5x between rounds.

    Skips the first three rounds, and a round with a learning rate of 0, which sends
    only headers.
    """
    rounds = ledger.rounds()[3:]
    sizes = [r["bytes_up"] for r in rounds if r["bytes_up"] > 200 * r["num_replies"]]
    return all(1 / 1.5 < a / b < 1.5 for a, b in pairwise(sizes))


@pytest.mark.parametrize("kind", [FedAvg, Annealed])
def test_messages_meet_the_size_target_on_average(kind: type[FedAvg]) -> None:
    """The tolerance is about what two or three rounds send."""
    strategy = Compressed(inner(kind), UPLINK, downlink=None, seed=0)
    found = run(strategy, [CompressionMod()], num_rounds=30)
    assert fraction_sent(strategy.ledger) == pytest.approx(0.02, rel=0.15)
    assert is_steady(strategy.ledger)
    assert distance(found, plain(kind, 30)) < 0.1


def test_a_grid_also_meets_the_size_target() -> None:
    grid = LoopbackGrid(app([CompressionMod()]), NUM_NODES)
    grid = CompressedGrid(grid, UPLINK, downlink=None)
    found = run(inner(), [], grid=grid)
    assert fraction_sent(grid.ledger) == pytest.approx(0.02, rel=0.15)
    assert is_steady(grid.ledger)
    assert distance(found, plain(FedAvg)) < 0.1


def test_a_small_budget_excludes_the_headers() -> None:
    """The headers of a message are more than half of this budget."""
    target = fll.rng.stream(96).normal(1000).numpy()
    app = app_of(lambda x, _: {"w": x["w"] + 0.5 * (target - x["w"])}, n=lambda _: 10)
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), "waterfill(bytes=200)", seed=0)
    first = record_of(w=np.zeros(1000, np.float32))
    found = strategy.start(LoopbackGrid(app, 2), first, num_rounds=12).arrays
    assert np.linalg.norm(found["w"].numpy() - target) < 0.1 * np.linalg.norm(target)


def test_the_error_target_is_met() -> None:
    uplink = "waterfill(ratio=0.02, nmse=exponential(0.001, 0.01, rounds=10))"
    strategy = Compressed(inner(), uplink, seed=0)
    found = run(strategy, [CompressionMod()], num_rounds=28)
    errors = [r["nmse"] for r in strategy.ledger.rounds()]
    assert errors[0] < 0.001
    assert np.mean(errors[12:20]) == pytest.approx(0.01, rel=0.1)
    assert errors[20:] == pytest.approx([0.01] * 8, rel=0.1)
    assert is_steady(strategy.ledger)
    assert distance(found, plain(FedAvg, 28)) < 0.1


def test_a_budget_with_a_large_error_is_reported_once() -> None:
    with logged() as lines:
        strategy = Compressed(inner(), "waterfill(bytes=200)", seed=0)
        run(strategy, [CompressionMod()], num_rounds=2)
    (line,) = (line for line in lines if " defers " in line)
    assert strategy.ledger.rounds()[0]["nmse"] > 0.4
    assert "waterfill(bytes=200, nmse=0.2) sends more" in line
    with logged() as lines:
        run(Compressed(inner(), seed=0), [CompressionMod()], num_rounds=2)
    assert not any(" defers " in line for line in lines)


def test_a_resumed_run_finds_the_same_steps(tmp_path: Path) -> None:
    def make() -> Compressed:
        return Compressed(inner(), UPLINK, checkpoint=tmp_path / "c", seed=0)

    uninterrupted = run(make(), [CompressionMod()], num_rounds=3)
    grid = LoopbackGrid(app([CompressionMod()]), NUM_NODES)
    with pytest.raises(Killed):
        run(make(), [], grid=grid, num_rounds=3, evaluate_fn=killing(2))
    random.seed(99)  # as in a new process
    resumed = run(make(), [], grid=grid, num_rounds=3, resume=tmp_path / "c")
    assert distance(resumed, uninterrupted) == 0.0


@pytest.mark.parametrize("first", [UPLINK, "topk(fraction=0.02)"])
def test_a_schedule_may_have_other_compressors_too(first: str) -> None:
    then = "topk(fraction=0.02)" if first == UPLINK else UPLINK
    strategy = Compressed(inner(), f"steps({first}, 3, {then})", seed=0)
    run(strategy, [CompressionMod()], num_rounds=5)
    assert [row["num_replies"] for row in strategy.ledger.rounds()] == [6] * 5
    assert not any(row["dropped"] for row in strategy.ledger.rounds())


def test_tensors_of_two_scales_meet_the_size_target_together() -> None:
    """With one payload each, their shared step must not get finer in every round."""
    rng = np.random.default_rng(0)

    def step(arrays: dict[str, np.ndarray], partition: int) -> dict[str, np.ndarray]:
        sizes = {"large": 1.0, "small": 0.01}
        return {n: x + sizes[n] * rng.normal(size=x.shape) for n, x in arrays.items()}

    arrays = record_of(
        **{name: 100 * rng.normal(size=SHAPE) for name in ("large", "small")}
    )
    strategy = Compressed(
        FedAvg(fraction_evaluate=0.0), "waterfill(ratio=0.1, nmse=0.5)", seed=0
    )
    train(strategy, grid=LoopbackGrid(app_of(step), 2), arrays=arrays, num_rounds=10)
    for row in strategy.ledger.rounds()[-3:]:
        assert row["bytes_up"] / row["bytes_up_dense"] == pytest.approx(0.1, rel=0.2)
