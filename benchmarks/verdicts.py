"""Counts the verdicts of ``fl-lowrank compare`` on a lossless and a ruinous compressor.

Each app trains a small classifier on its own data. Half of the apps are stable; the
others have a learning rate at which rounding changes the outcome.
"""

import argparse
import logging
import tempfile
from collections import Counter
from contextlib import chdir
from pathlib import Path
from unittest.mock import patch

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from torch import nn

from fl_lowrank.compare import compare_app
from tests.support.local_jobs import run_here

_LEARNING_RATES = {"stable": 0.1, "chaotic": 8.0}
_UPLINKS = ("identity()", "topk(k=2)")
_NUM_CLIENTS = 3


def _create_model(arrays: ArrayRecord | None = None) -> nn.Module:
    model = nn.Sequential(nn.Linear(64, 96), nn.Tanh(), nn.Linear(96, 10))
    if arrays is not None:
        model.load_state_dict(arrays.to_torch_state_dict())
    return model


def create_app(seed: int, learning_rate: float) -> tuple[ServerApp, ClientApp]:
    """Return an app whose data depend on the seed; the last part is the test set."""
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(10, (_NUM_CLIENTS + 1, 320), generator=generator)
    inputs = 0.35 * torch.randn(10, 64, generator=generator)[labels]
    inputs += torch.randn(inputs.shape, generator=generator)
    criterion = nn.CrossEntropyLoss()
    server = ServerApp()
    client = ClientApp()

    @client.train()
    def train(message: Message, context: Context) -> Message:
        part = int(context.node_config["partition-id"])
        model = _create_model(message.content.array_records["arrays"])
        optimizer = torch.optim.SGD(model.parameters(), learning_rate)
        for batch in torch.randperm(labels.shape[1]).split(16):
            optimizer.zero_grad()
            criterion(model(inputs[part, batch]), labels[part, batch]).backward()
            optimizer.step()
        content = RecordDict({"arrays": ArrayRecord(model.state_dict())})
        content["metrics"] = MetricRecord({"num-examples": 1})
        return Message(content, reply_to=message)

    def evaluate(round_: int, arrays: ArrayRecord) -> MetricRecord:
        logits = _create_model(arrays)(inputs[-1])
        accuracy = (logits.argmax(1) == labels[-1]).float().mean().item()
        loss = criterion(logits, labels[-1]).item()
        return MetricRecord({"accuracy": accuracy, "loss": loss})

    @server.main()
    def run(grid: Grid, context: Context) -> None:
        arrays = ArrayRecord(_create_model().state_dict())
        FedAvg(fraction_evaluate=0).start(grid, arrays, 6, evaluate_fn=evaluate)

    return server, client


def main() -> None:
    """Print how often each compressor gets each verdict, with three seeds."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--apps", type=int, default=10, help="apps of each kind")
    num_apps = parser.parse_args().apps
    logging.getLogger("flwr").setLevel(logging.ERROR)
    counts = Counter[tuple[str, str, str]]()
    # New processes would spend most of the time on imports.
    in_this_process = patch(
        "fl_lowrank.compare.runs.run_job", lambda job, *_: run_here(job, Path.cwd())
    )
    with tempfile.TemporaryDirectory() as folder, chdir(folder), in_this_process:
        for kind, rate in _LEARNING_RATES.items():
            for seed in range(num_apps):
                comparison = compare_app(
                    *create_app(seed, rate),
                    num_clients=_NUM_CLIENTS,
                    seeds=3,
                    presets=(),
                    uplinks=_UPLINKS,
                    share=["."],
                )
                counts.update(
                    (name, kind, x.kind) for name, x in comparison.verdicts.items()
                )
    for (name, kind, verdict), count in sorted(counts.items()):
        print(f"{name:12}{kind:9}{verdict:17}{count:3}")


if __name__ == "__main__":
    main()
