"""Measure what decay factors cost: their share of a round's CPU time, and the RAM.

Two clients shrink each array by ``--decay``, and add a random update. They do not
train, so the share is larger than in a real round. The last three of six rounds count.
To see the RAM without factors, repeat the command with ``--decay 0``.
"""

import argparse
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pkgutil import resolve_name
from typing import Any
from unittest import mock

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from benchmarks.tools.peak_memory import measure_peak_bytes
from fl_lowrank.clients import CompressionMod
from fl_lowrank.errors import quiet
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid

_NUM_ROUNDS, _NUM_MEASURED = 6, 3
#: The functions that find, apply and check factors, in the modules that call them.
_FUNCTIONS = {
    "fl_lowrank.clients.model_delta": ("find_decays", "apply_decay"),
    "fl_lowrank.downlink.encoder": ("find_decays",),
    "fl_lowrank.downlink.delta": ("apply_decay", "list_decays", "name_decays"),
    "fl_lowrank.flower.sent_model": ("apply_decay", "name_decays"),
}


@contextmanager
def time_factors() -> Iterator[list[float]]:
    """Yield a list that collects the CPU time of each call of the `_FUNCTIONS`."""
    seconds = list[float]()

    def add_timer(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            begin = time.thread_time()
            result = function(*arguments, **options)
            seconds.append(time.thread_time() - begin)
            return result

        return call

    with ExitStack() as stack:
        for module, names in _FUNCTIONS.items():
            for name in (f"{module}.{name}" for name in names):
                stack.enter_context(mock.patch(name, add_timer(resolve_name(name))))
        yield seconds


def create_app(decay: float) -> ClientApp:
    """Return clients whose update has a rank of 4, plus noise and decay."""
    app, rng = ClientApp(mods=[CompressionMod()]), np.random.default_rng(1)

    def take_step(w: np.ndarray) -> np.ndarray:
        left, right = (rng.standard_normal((n, 4), np.float32) for n in w.shape)
        noise = rng.random(w.shape, np.float32) - 0.5
        return (1.0 - decay) * w + 0.004 * (left @ right.T + 2.0 * noise)

    @app.train()
    def train(message: Message, context: Context) -> Message:
        model = message.content["arrays"].items()
        arrays = ArrayRecord({n: Array(take_step(x.numpy())) for n, x in model})
        content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    return app


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the figures of one model."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--arrays", type=int, default=1000)
    parser.add_argument("--side", type=int, default=32, help="of each square matrix")
    parser.add_argument("--decay", type=float, default=0.01)
    args = parser.parse_args(arguments)
    torch.set_num_threads(1)
    rng, shape = np.random.default_rng(0), (args.side, args.side)
    model = ArrayRecord(
        [rng.standard_normal(shape, np.float32) for _ in range(args.arrays)]
    )
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    grid = LoopbackGrid(create_app(args.decay), 2, raise_errors=True)
    marks = list[tuple[float, float]]()
    with time_factors() as seconds, quiet():

        def mark_round(server_round: int, arrays: ArrayRecord) -> None:
            marks.append((time.process_time(), sum(seconds)))

        strategy.start(grid, model, _NUM_ROUNDS, evaluate_fn=mark_round)
    whole, own = np.subtract(marks[-1], marks[-1 - _NUM_MEASURED]) / _NUM_MEASURED
    last = strategy.ledger.round(_NUM_ROUNDS)
    print(
        f"{whole:.2f} s of CPU time per round, {own / whole:.1%} of it for factors; "
        f"{(last['bytes_up'] + last['bytes_down']) / 1e3:.0f} kB in the last round; "
        f"peak RAM {measure_peak_bytes() / 1e6:.0f} MB"
    )


if __name__ == "__main__":
    main()
