"""Perplexity and traffic of ``examples/finetuning``, with and without compression.

``python -m benchmarks.finetuning --seeds 3`` runs the app's two clients in this
process, once with uncompressed adapters and moments, and once with the app's
compression. It prints the mean perplexity after each round, and the final delay: the
number of rounds by which the compressed run trails. It needs ``transformers`` and
``peft``.
"""

import argparse
import importlib
import math
import sys
import tomllib
from collections.abc import Sequence
from logging import ERROR
from pathlib import Path
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord
from flwr.serverapp.strategy import FedAvg
from peft import get_peft_model_state_dict, set_peft_model_state_dict
from rich.console import Console
from rich.table import Table

from fl_lowrank.errors import quiet
from fl_lowrank.strategies import Compressed, Moments
from fl_lowrank.tools.testing import LoopbackGrid

from .pretrained import rounds_behind

APP = Path(__file__).parents[1] / "examples" / "finetuning"
NUM_CLIENTS = 2
SETUPS: dict[str, dict[str, Any]] = {
    "uncompressed": {"uplink": "identity()", "moments": Moments(*["identity()"] * 4)},
    "compressed": {"moments": True},
}


def load_config() -> dict[str, Any]:
    """Make the example importable, and return its default run config."""
    sys.path.insert(0, str(APP))
    project = tomllib.loads((APP / "pyproject.toml").read_text("utf-8"))
    return project["tool"]["flwr"]["app"]["config"]


def train(config: dict[str, Any], settings: dict[str, Any]) -> list[float]:
    """Return the uplink and downlink MB, the initial loss, and each round's loss."""
    task = importlib.import_module("finetuning.task")
    app = importlib.import_module("finetuning.client_app").app
    model, samples = (
        task.load_model(config["model"]),
        task.test_samples(config["model"]),
    )
    losses = list[float]()

    def evaluate(round_: int, arrays: ArrayRecord) -> None:
        del round_
        set_peft_model_state_dict(model, arrays.to_torch_state_dict())
        losses.append(math.log(task.perplexity(model, samples)))

    with quiet(ERROR):
        strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0, **settings)
        strategy.start(
            LoopbackGrid(app, NUM_CLIENTS, run_config=config),
            ArrayRecord(get_peft_model_state_dict(model)),
            num_rounds=config["num-rounds"],
            train_config=ConfigRecord({"lr": config["lr"]}),
            evaluate_fn=evaluate,
        )
    sizes = (
        strategy.ledger.bytes_of(direction=direction) / 1e6
        for direction in ("up", "down")
    )
    return [*sizes, *losses]


def main(arguments: Sequence[str] | None = None) -> int:
    """Print a table."""
    config = load_config()
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.finetuning",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--model",
        default=config["model"],
        help="Hugging Face model (default: %(default)s)",
    )
    parser.add_argument(
        "--rounds", type=int, default=config["num-rounds"], help="number of rounds"
    )
    parser.add_argument("--seeds", type=int, default=1, help="number of seeds")
    parser.add_argument(
        "--downlink", default="auto", help="downlink spec string of the compressed run"
    )
    given = parser.parse_args(arguments)
    config |= {"model": given.model, "num-rounds": given.rounds}
    torch.set_num_threads(1)
    table = Table(
        *("Messages", "Perplexity by round", "Final delay (rounds)"),
        *("Uplink (MB)", "Downlink (MB)"),
    )
    baseline = list[float]()
    compressed = SETUPS["compressed"] | {"downlink": given.downlink}
    for label, settings in (SETUPS | {"compressed": compressed}).items():
        runs = [train(config | {"seed": seed}, settings) for seed in range(given.seeds)]
        up, down, *losses = np.mean(runs, axis=0)
        baseline = baseline or losses
        table.add_row(
            label,
            ", ".join(f"{math.exp(loss):.1f}" for loss in losses),
            f"{rounds_behind(baseline, losses)[-1]:.2f}",
            f"{up:.3g}",
            f"{down:.3g}",
        )
    Console(width=None if sys.stdout.isatty() else 120).print(table)
    return 0


if __name__ == "__main__":
    sys.exit(main())
