"""The CPU time that the default settings add to a round of plain Flower.

``python -m benchmarks.round_time mlp cnn --against ae123ea`` trains two clients on real
data, on one thread, and measures this checkout and a commit in turns. Times are
nanoseconds per parameter for one client plus the server, without local training: the
mean of the first and of the last four rounds, and the median of the repetitions. The
break-even speed leaves out what Flower spends on moving and storing large messages,
which `benchmarks.large_rounds` measures.
"""

import argparse
import io
import json
import logging
import os
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from torch import nn

# Earlier commits run this file too, so it imports only what they have.
from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from simulations.data import load_dataset

ROOT = Path(__file__).resolve().parents[1]
ROUNDS = {"mlp": 24, "cnn": 24, "resnet18": 12, "distilgpt2": 8}
_NUM_CLIENTS = 2


def _build_classifier(name: str) -> nn.Module:
    if name == "resnet18":
        from torchvision.models import resnet18

        model: nn.Module = resnet18(num_classes=10)
        return model
    layers, inputs, hidden = list[nn.Module](), 784, 128
    if name == "cnn":
        inputs, hidden = 48 * 49, 600
        for channels in (1, 16), (16, 48):
            layers += [nn.Conv2d(*channels, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)]
    head = nn.Linear(inputs, hidden), nn.ReLU(), nn.Linear(hidden, 10)
    return nn.Sequential(*layers, nn.Flatten(), *head)


def _prepare_training(name: str) -> tuple[nn.Module, Callable[[], None]]:
    """Return a model, and a function that trains it for a few steps."""
    torch.manual_seed(0)
    model: Any
    if is_text := name == "distilgpt2":
        from transformers import AutoModelForCausalLM, AutoTokenizer

        source = "distilbert/distilgpt2"
        model = AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32)
        text = (ROOT / "examples/finetuning/finetuning/plays.jsonl").read_text("utf-8")
        tokens = AutoTokenizer.from_pretrained(source)(text, verbose=False).input_ids
        x = y = torch.tensor(tokens).unfold(0, 64, 64)
    else:
        model, data = _build_classifier(name), load_dataset("fashion-mnist", 10_000)
        x, y = (
            data.train_x.expand(-1, 3 if name == "resnet18" else 1, -1, -1),
            data.train_y,
        )

    def train() -> None:
        weights = model.parameters()
        optimizer = (
            torch.optim.AdamW(weights, 5e-5)
            if is_text
            else torch.optim.SGD(weights, 0.01, 0.9)
        )
        for _ in range({"distilgpt2": 2, "resnet18": 4}.get(name, 10)):
            batch = torch.randint(len(x), (4 if is_text else 32,))
            if is_text:
                loss = model(x[batch], labels=y[batch]).loss
            else:
                loss = nn.functional.cross_entropy(model(x[batch]), y[batch])
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()

    return model, train


def measure_run(name: str, num_rounds: int, *, compresses: bool) -> list[list[float]]:
    """Return the nanoseconds and a client's bits of each round, both per parameter."""
    model, train = _prepare_training(name)
    weights = {n: x for n, x in model.state_dict().items() if n != "lm_head.weight"}
    excluded, ends = list[float](), list[float]()
    app = ClientApp(mods=[CompressionMod()] if compresses else [])

    @app.train()
    def answer(message: Message, _: Context) -> Message:
        begin, arrays = time.process_time(), message.content.array_records["arrays"]
        model.load_state_dict(arrays.to_torch_state_dict(), strict=False)
        train()
        metrics = MetricRecord({"num-examples": 1})
        content = RecordDict({"arrays": ArrayRecord(weights), "metrics": metrics})
        excluded.append((time.process_time() - begin) / _NUM_CLIENTS)
        return Message(content, reply_to=message)

    def call_client(message: Message, context: Context) -> Message:
        begin = time.process_time()
        reply = app(message, context)  # clients run in parallel, so only one counts
        excluded.append((time.process_time() - begin) * (1 - 1 / _NUM_CLIENTS))
        return reply

    logging.getLogger("flwr").setLevel(logging.ERROR)
    plain = FedAvg(fraction_evaluate=0.0)
    strategy: Any = Compressed(plain, seed=0) if compresses else plain
    strategy.start(
        LoopbackGrid(call_client, _NUM_CLIENTS),
        ArrayRecord(weights),
        num_rounds=num_rounds,
        evaluate_fn=lambda *_: ends.append(time.process_time() - sum(excluded)),
    )
    count, bits = sum(x.numel() for x in weights.values()), [64.0] * num_rounds
    if compresses:
        sizes = (
            row["bytes_up"] + row["bytes_down"] for row in strategy.ledger.rounds()
        )
        bits = [8 * size / _NUM_CLIENTS / count for size in sizes]
    return [[1e9 * t / count, b] for t, b in zip(np.diff(ends), bits, strict=True)]


@contextmanager
def unpack_checkouts(commit: str | None) -> Iterator[dict[str, Path]]:
    """Yield the folders of this checkout and of a commit, by their labels."""
    with tempfile.TemporaryDirectory() as folder:
        checkouts = {"this checkout": ROOT}
        if commit:
            command = ["git", "archive", "--format=zip", commit]
            data = subprocess.check_output(command, cwd=ROOT)
            zipfile.ZipFile(io.BytesIO(data)).extractall(folder)
            checkouts[commit] = Path(folder)
        yield checkouts


def _measure_in(checkout: Path, name: str, num_rounds: int, mode: str) -> Any:
    """Measure a run in a new process; return the means of its first and last rounds."""
    command = [
        sys.executable,
        "-P",
        __file__,
        name,
        f"--rounds={num_rounds}",
        f"--run={mode}",
    ]
    variables = os.environ | {"PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
    rows = json.loads(subprocess.check_output(command, env=variables).splitlines()[-1])
    return np.mean([rows[:4], rows[-4:]], axis=1)


def _print_comparison(
    name: str, checkouts: dict[str, Path], num_rounds: int, turns: int
) -> None:
    runs = [(ROOT, "plain"), *((path, "compressed") for path in checkouts.values())]
    results = [
        [_measure_in(path, name, num_rounds, mode) for path, mode in runs]
        for _ in range(turns)
    ]
    plain, *others = np.median(results, axis=0)
    for label, own in zip(checkouts, others, strict=True):
        for period, base, (added, bits) in zip(
            ("first", "last"), plain, own - plain, strict=True
        ):
            speed = f"{-1e3 * bits / added:.0f} Mbit/s" if added > 0.0 else "none"
            print(
                f"{name}, {label}, {period} rounds: {added:+.0f} ns on Flower's "
                f"{base[0]:.0f}; break-even speed {speed}",
                flush=True,
            )


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the added time of each model."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.round_time", description=__doc__
    )
    parser.add_argument("models", nargs="+", choices=ROUNDS)
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit")
    parser.add_argument("--rounds", type=int, help="default: 8 to 24, by model")
    parser.add_argument("--turns", type=int, default=3, help="number of repetitions")
    parser.add_argument("--run", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.run:
        compresses = options.run == "compressed"
        print(
            json.dumps(
                measure_run(options.models[0], options.rounds, compresses=compresses)
            )
        )
        return
    with unpack_checkouts(options.against) as checkouts:
        for name in options.models:
            _print_comparison(
                name, checkouts, options.rounds or ROUNDS[name], options.turns
            )


if __name__ == "__main__":
    main()
