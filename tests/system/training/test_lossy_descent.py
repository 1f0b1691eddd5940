"""EF21 with full gradients, end to end: strategy, mod, state files and faults.

``tests/system/training/test_lossy_ef21.py`` tests the feedback state alone, in float64
and with one kind of fault at a time. Here the faults affect real messages together.
"""

from pathlib import Path

import numpy as np
import torch
from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
)
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod, FileHome
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import (
    EventKind,
    LoopbackGrid,
    RandomFaults,
)
from simulations.papers.convex.quadratics import Problem, heterogeneous_quadratics
from tests.support.small_runs import Arrays, app_of

NUM_CLIENTS, NUM_ROUNDS = 10, 300


def gradient_app(problem: Problem, folder: Path) -> ClientApp:
    """Return an app that takes one step along the full local gradient."""
    lr = 1.0 / problem.smoothness

    def step(arrays: Arrays, partition: int) -> Arrays:
        gradients = problem.gradients(torch.from_numpy(arrays["x"].astype(np.float64)))
        return {"x": np.float32(arrays["x"] - lr * gradients[partition].numpy())}

    mod = CompressionMod(memory=FileHome(folder, durable=False))
    return app_of(step, [mod], n=lambda _: 100)


def test_ef21_converges_to_float32_precision_under_faults(tmp_path: Path) -> None:
    """The gradient norm falls to about 1e-7, despite losses and crashes.

    That floor comes from rounding the replies, by 3e-8 for entries of about 1.
    """
    problem = heterogeneous_quadratics(NUM_CLIENTS, 20, condition=10.0)
    norms: list[float] = []

    def evaluate(server_round: int, arrays: ArrayRecord) -> None:
        del server_round
        x = torch.from_numpy(arrays["x"].numpy().astype(np.float64))
        norms.append(float(problem.gradients(x).mean(dim=0).norm()))

    losses = RandomFaults(
        1, lose_request=0.2, lose_reply=0.2, crash_after_reply=0.2, begin=2
    )
    grid = LoopbackGrid(gradient_app(problem, tmp_path), NUM_CLIENTS, faults=losses)
    strategy = Compressed(
        FedAvg(fraction_train=0.5, fraction_evaluate=0.0),
        "*: topk(fraction=0.25)",
        "ef21",
        seed=0,
    )
    strategy.start(
        grid,
        ArrayRecord({"x": Array(np.zeros(problem.dimension, np.float32))}),
        num_rounds=NUM_ROUNDS,
        train_config=ConfigRecord({"lr": 1.0 / problem.smoothness}),
        evaluate_fn=evaluate,
    )
    assert norms[0] > 0.5
    assert max(norms[-30:]) < 1e-6
    counts, num_requests = grid.counts(), NUM_ROUNDS * NUM_CLIENTS // 2
    assert counts[EventKind.REQUEST_LOST] > 0.15 * num_requests
    assert counts[EventKind.REPLY_LOST] > 0.12 * num_requests
    assert counts[EventKind.CRASHED_AFTER_REPLY] > 0.12 * num_requests
