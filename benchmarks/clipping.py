"""Tasks that are sensitive to the bound on the norm of a decoded update.

``python -m benchmarks.clipping`` trains a dense network on digits with ten clients, in
plain Flower and with a preset. Only the last task adds noise, and so keeps the bound:

- ``descent``: one full-batch step per round. Updates shrink slowly and point the same
  way, so what a round leaves out is hard to make up for.
- ``classes``: each client has one class, so its update is much longer than the mean.
- ``privacy``: Flower's client-side clipping. Both runs draw the same noise.
"""

import argparse
from collections.abc import Sequence
from logging import ERROR
from statistics import fmean
from typing import NamedTuple

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import fixedclipping_mod
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    FedAvg,
    Strategy,
)
from torch.nn.functional import cross_entropy

from benchmarks.optimizers import MODELS, NUM_CLIENTS
from fl_lowrank.clients import CompressionMod
from fl_lowrank.errors import quiet
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from simulations.data import load_dataset

ROUNDS = {"descent": 60, "classes": 30, "privacy": 20}
#: Most of the clients' updates are longer than this bound.
CLIPPING_NORM, NOISE_MULTIPLIER = 0.3, 0.2
_LAST = 5


class Outcome(NamedTuple):
    """Each round's training loss, the last rounds' accuracy, and the mean bytes."""

    losses: list[float]
    accuracy: float
    bytes_up: float
    bytes_down: float


def train(task: str, preset: str | None, seed: int, num_rounds: int) -> Outcome:
    """Run a task with a preset, or in plain Flower."""
    data = load_dataset("digits", 0)
    torch.manual_seed(seed)
    np.random.seed(seed)  # noqa: NPY002 - Flower draws its DP noise from it
    model = MODELS["dense"]()
    owners = data.train_y if task == "classes" else torch.arange(len(data.train_y))
    app = ClientApp(mods=[CompressionMod()] if preset else [])

    @app.train(mods=[fixedclipping_mod] if task == "privacy" else [])
    def fit(message: Message, context: Context) -> Message:
        is_own = owners % NUM_CLIENTS == int(context.node_config["partition-id"])
        x, y = data.train_x[is_own], data.train_y[is_own]
        model.load_state_dict(
            message.content.array_records["arrays"].to_torch_state_dict()
        )
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for batch in torch.arange(len(y)).split(len(y) if task == "descent" else 16):
            optimizer.zero_grad()
            cross_entropy(model(x[batch]), y[batch]).backward()
            optimizer.step()
        arrays = ArrayRecord(model.state_dict())
        metrics = MetricRecord({"num-examples": len(y)})
        content = RecordDict({"arrays": arrays, "metrics": metrics})
        return Message(content, reply_to=message)

    losses, accuracies = list[float](), list[float]()

    def evaluate(_: int, arrays: ArrayRecord) -> None:
        model.load_state_dict(arrays.to_torch_state_dict())
        with torch.no_grad():
            losses.append(float(cross_entropy(model(data.train_x), data.train_y)))
            is_right = model(data.test_x).argmax(1) == data.test_y
        accuracies.append(100.0 * float(is_right.float().mean()))

    strategy: Strategy = FedAvg(fraction_evaluate=0.0)
    if task == "privacy":
        strategy = DifferentialPrivacyClientSideFixedClipping(
            strategy, NOISE_MULTIPLIER, CLIPPING_NORM, NUM_CLIENTS
        )
    if preset:
        strategy = Compressed(strategy, preset=preset, seed=seed)
    grid, initial = LoopbackGrid(app, NUM_CLIENTS), ArrayRecord(model.state_dict())
    with quiet(ERROR):
        strategy.start(grid, initial, num_rounds=num_rounds, evaluate_fn=evaluate)
    up, down = grid.bytes_up / num_rounds, grid.bytes_down / num_rounds
    return Outcome(losses, fmean(accuracies[-_LAST:]), up, down)


def count_rounds_behind(found: Outcome, plain: Outcome) -> float:
    """Return how many rounds earlier plain Flower has reached a run's last loss."""
    lowest = np.minimum.accumulate(plain.losses)[::-1]
    return float(np.interp(found.losses[-1], lowest, np.arange(len(lowest))))


def main(arguments: Sequence[str] | None = None) -> None:
    """Print a line for each task, seed and preset."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.clipping",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--tasks", nargs="+", choices=ROUNDS, default=list(ROUNDS))
    parser.add_argument("--presets", nargs="+", default=["default"])
    parser.add_argument("--seeds", type=int, default=3, help="default: %(default)s")
    parser.add_argument("--rounds", type=int, help="default: 20 to 60, by task")
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    for task in options.tasks:
        num_rounds = options.rounds or ROUNDS[task]
        for seed in range(options.seeds):
            plain = train(task, None, seed, num_rounds)
            for preset in options.presets:
                found = train(task, preset, seed, num_rounds)
                print(
                    f"{task}, seed {seed}, {preset}: {found.accuracy:.1f}% for "
                    f"{plain.accuracy:.1f}%, {count_rounds_behind(found, plain):.1f} "
                    f"rounds behind; {(found.bytes_up + found.bytes_down) / 1e3:.0f} "
                    f"kB per round, {plain.bytes_up / found.bytes_up:.1f}x up, "
                    f"{plain.bytes_down / found.bytes_down:.1f}x down",
                    flush=True,
                )


if __name__ == "__main__":
    main()
