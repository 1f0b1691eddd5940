"""An app whose training undoes the downlink's error.

``python -m benchmarks.limits`` trains a linear model that clients nearly solve in each
round, and compares some settings with plain Flower.
"""

import argparse
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from torch.nn.functional import mse_loss

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid

from .manual.results import SEEDS, TIMES, format_mean, format_table

_NUM_CLIENTS, _NUM_ROUNDS = 3, 8
_NUM_INPUTS, _NUM_EXAMPLES, _BATCH_SIZE = 256, 512, 64

type _Model = dict[str, torch.Tensor]
#: The arguments of `Compressed`; None for plain Flower.
type _Settings = Mapping[str, Any] | None

PRECISE = {"preset": "precise"}


class Outcome(NamedTuple):
    """A run's error, as its task defines it, and the bytes of all its messages."""

    error: float
    bytes_up: int
    bytes_down: int


def _federate(
    initial: _Model,
    train: Callable[[_Model, int], _Model],
    settings: _Settings,
) -> tuple[_Model, LoopbackGrid]:
    """Run FedAvg, in which each client calls ``train(model, partition)``."""
    app = ClientApp(mods=[] if settings is None else [CompressionMod()])

    @app.train()
    def reply(message: Message, context: Context) -> Message:
        received = message.content.array_records["arrays"].to_torch_state_dict()
        trained = train(received, int(context.node_config["partition-id"]))
        metrics = MetricRecord({"num-examples": _NUM_EXAMPLES})
        content = RecordDict({"arrays": ArrayRecord(trained), "metrics": metrics})
        return Message(content, reply_to=message)

    grid = LoopbackGrid(app, _NUM_CLIENTS)
    inner = FedAvg(fraction_evaluate=0.0)
    strategy = inner if settings is None else Compressed(inner, seed=0, **settings)
    result = strategy.start(grid, ArrayRecord(initial), _NUM_ROUNDS)
    return result.arrays.to_torch_state_dict(), grid


def _fit_linear(weight: torch.Tensor, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    """Return the weight after one epoch of a new Adam optimizer."""
    weight = weight.clone().requires_grad_()
    optimizer = torch.optim.Adam([weight], 0.006, fused=True)
    for start in range(0, len(x), _BATCH_SIZE):
        inputs, targets = x[start : start + _BATCH_SIZE], y[start : start + _BATCH_SIZE]
        (weight.grad,) = torch.autograd.grad(mse_loss(inputs @ weight, targets), weight)
        optimizer.step()
    return weight.detach()


def _draw_data(seed: int, num_outputs: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return inputs and noisy linear targets: three training sets and a test set."""
    torch.manual_seed(seed)
    x = torch.randn(_NUM_CLIENTS + 1, _NUM_EXAMPLES, _NUM_INPUTS)
    y = x @ torch.randn(_NUM_INPUTS, num_outputs) / 16
    return x, y + 0.1 * torch.randn_like(y)


def run_regression(seed: int, settings: _Settings, num_outputs: int = 4096) -> Outcome:
    """Measure the final test loss of a linear regression."""
    x, y = _draw_data(seed, num_outputs)

    def train(model: _Model, i: int) -> _Model:
        return {"weight": _fit_linear(model["weight"], x[i], y[i])}

    initial = {"weight": torch.empty(_NUM_INPUTS, num_outputs).uniform_(-1, 1) / 16}
    final, grid = _federate(initial, train, settings)
    loss = mse_loss(x[-1] @ final["weight"], y[-1])
    return Outcome(float(loss), grid.bytes_up, grid.bytes_down)


def _format_settings(settings: Mapping[str, Any]) -> str:
    text = ", ".join(f"{name}={value!r}" for name, value in settings.items())
    return f"`{text}`".replace("'", '"') if text else "default"


def _format_ratios(plain: Sequence[Outcome], runs: Sequence[Outcome]) -> list[str]:
    up = sum(x.bytes_up for x in plain) / sum(x.bytes_up for x in runs)
    down = sum(x.bytes_down for x in plain) / sum(x.bytes_down for x in runs)
    return [f"{up:.1f}{TIMES}", f"{down:.1f}{TIMES}"]


def tabulate_regression(seeds: Sequence[int]) -> str:
    """Return the additional loss and the compression ratios, for each setting."""
    plain, rows = [run_regression(seed, None) for seed in seeds], []
    cases: list[Mapping[str, Any]] = [{}, {"downlink": None}, PRECISE]
    for settings in cases:
        runs = [run_regression(seed, settings) for seed in seeds]
        pairs = zip(runs, plain, strict=True)
        gaps = [100.0 * (run.error / base.error - 1.0) for run, base in pairs]
        gap = f"{format_mean(gaps, '+.2f')}%"
        rows.append((_format_settings(settings), gap, *_format_ratios(plain, runs)))
    return format_table(
        ("Settings", "Test loss", "Uplink ratio", "Downlink ratio"), rows
    )


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser("python -m benchmarks.limits", description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS[:3])
    args = parser.parse_args(arguments)
    if len(args.seeds) == 1:
        parser.error("expected two or more seeds for a standard error, found one")
    logging.getLogger("flwr").setLevel(logging.ERROR)
    print(tabulate_regression(args.seeds))


if __name__ == "__main__":
    main()
