"""What a byte limit on half of the clients costs in accuracy.

Ten clients train on Fashion-MNIST for 40 rounds. Five are limited, and they alone hold
five of the classes. A limit is a share of the bytes that the defaults send per round in
each direction, with the first seed. Accuracies are means of the last five rounds. Runs
with one seed sample the same clients, and a run takes up to a minute.
"""

import argparse
import json
import random
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from logging import ERROR
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from torch import nn

from fl_lowrank.clients import CompressionMod
from fl_lowrank.compare.wording import describe_seeds
from fl_lowrank.errors import quiet
from fl_lowrank.limits import DOWNLOAD_KEY, UPLOAD_KEY
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from simulations.data import Dataset, load_dataset
from simulations.data.partition import Indices
from simulations.report.limits_figure import UNCOMPRESSED, build_panel, draw_limits
from simulations.report.summary import METRIC_NAMES
from simulations.storage.results import LIMITED

from .federation import Federation, Task, build_mlp, sgd
from .manual.results import format_mean, format_table

NUM_CLIENTS, NUM_LIMITED = 10, 5
LIMITED_CLASSES = torch.tensor([2, 3, 6, 7, 8])
_ACCURACIES = {name: METRIC_NAMES[name] for name in ("accuracy", LIMITED)}


def build_cnn() -> nn.Module:
    """Build a CNN with BatchNorm and 104,000 parameters."""
    return nn.Sequential(
        *(nn.Conv2d(1, 8, 4, 2, 1), nn.BatchNorm2d(8), nn.ReLU()),
        *(nn.Conv2d(8, 16, 4, 2, 1), nn.BatchNorm2d(16), nn.ReLU()),
        *build_mlp(784, 128, 10),
    )


MODELS: dict[str, Callable[[], nn.Module]] = {
    "mlp": partial(build_mlp, 784, 256, 128, 10),
    "cnn": build_cnn,
}


class Run(NamedTuple):
    """The settings of a run; its limits are in bytes per round, 0 for none."""

    model: str
    clients_per_round: int
    num_rounds: int
    seed: int
    is_compressed: bool = True
    upload_limit: int = 0
    download_limit: int = 0


class Figures(NamedTuple):
    """Accuracies in percent, and bytes of the clients that hold the limited classes.

    The bytes are per round in which a client takes part, without its first model.
    """

    accuracy: float
    limited_accuracy: float
    mean_up: float = 0.0
    mean_down: float = 0.0
    largest_up: int = 0
    largest_down: int = 0


def load_groups(task: Task, seed: int) -> tuple[Dataset, Sequence[Indices]]:
    """Give the limited classes to the first clients, and the others to the rest."""
    data = load_dataset(task.dataset, task.num_samples)
    is_limited = torch.isin(data.train_y, LIMITED_CLASSES)
    groups = (torch.nonzero(mask)[:, 0] for mask in (is_limited, ~is_limited))
    return data, [x.numpy() for group in groups for x in group.chunk(NUM_LIMITED)]


class _PairedFedAvg(FedAvg):
    """Samples by the seed alone, and independently for training and evaluation."""

    def __init__(self, node_ids: Sequence[int], run: Run) -> None:
        super().__init__()
        self._node_ids, self._run = node_ids, run

    def configure_train(self, round_: int, *others: Any) -> Iterable[Message]:
        return self._select(super().configure_train(round_, *others), f"{round_} train")

    def configure_evaluate(self, round_: int, *others: Any) -> Iterable[Message]:
        messages = super().configure_evaluate(round_, *others)
        return self._select(messages, f"{round_} evaluate")

    def _select(self, messages: Iterable[Message], occasion: str) -> list[Message]:
        generator = random.Random(f"{self._run.seed} {occasion}")
        chosen = generator.sample(self._node_ids, self._run.clients_per_round)
        return [x for x in messages if x.metadata.dst_node_id in chosen]


def _build_app(federation: Federation, *, is_compressed: bool) -> ClientApp:
    app = ClientApp(mods=[CompressionMod()] if is_compressed else [])
    model = federation.task.model()

    def build_reply(message: Message, **records: ArrayRecord) -> Message:
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({"metrics": metrics, **records}), reply_to=message)

    @app.train()
    def train(message: Message, context: Context) -> Message:
        arrays = message.content.array_records["arrays"]
        round_ = message.content.config_records["config"]["server-round"]
        assert isinstance(round_, int)
        model.load_state_dict(arrays.to_torch_state_dict())
        federation.train(model, int(context.node_config["partition-id"]), round_)
        return build_reply(message, arrays=ArrayRecord(model.state_dict()))

    @app.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        return build_reply(message)  # only its bytes matter here

    return app


def measure(run: Run) -> Figures:
    """Train, and return the accuracy of the global model and the bytes on the grid."""
    task = Task(
        model=MODELS[run.model],
        optimizer=sgd(0.05),
        num_samples=60_000,
        num_rounds=run.num_rounds,
        local_steps=20,
        evaluated_rounds=5,
        load=load_groups,
    )
    federation = Federation(task, run.seed)
    model, data = federation.model, federation.data
    limits = {UPLOAD_KEY: run.upload_limit, DOWNLOAD_KEY: run.download_limit}
    limits = {key: limit for key, limit in limits.items() if limit}
    grid = LoopbackGrid(
        _build_app(federation, is_compressed=run.is_compressed),
        NUM_CLIENTS,
        node_configs=[limits if i < NUM_LIMITED else {} for i in range(NUM_CLIENTS)],
        seed=run.seed,
    )
    scores: list[list[float]] = []
    ends: list[int] = []  # the number of messages after each round

    @torch.no_grad()
    def close_round(round_: int, arrays: ArrayRecord) -> None:
        ends.append(len(grid.messages))
        if round_ and federation.is_scored(round_):
            model.eval().load_state_dict(arrays.to_torch_state_dict())
            logits = torch.cat([model(x) for x in data.test_x.split(500)])
            is_right = (logits.argmax(1) == data.test_y).float()
            parts = is_right, is_right[torch.isin(data.test_y, LIMITED_CLASSES)]
            scores.append([100.0 * float(part.mean()) for part in parts])

    inner = _PairedFedAvg(grid.node_ids, run)
    strategy = Compressed(inner, seed=run.seed) if run.is_compressed else inner
    with quiet(ERROR):
        initial = ArrayRecord(model.state_dict())
        strategy.start(grid, initial, run.num_rounds, evaluate_fn=close_round)
    accuracy, limited_accuracy = map(fmean, zip(*scores, strict=True))
    up, down = (_list_round_sizes(grid, ends, x) for x in ("up", "down"))
    return Figures(
        accuracy, limited_accuracy, fmean(up), fmean(down), max(up), max(down)
    )


def _list_round_sizes(grid: LoopbackGrid, ends: list[int], direction: str) -> list[int]:
    """Return the bytes of arrays by limited client and round, without first models."""
    sizes: Counter[tuple[int, int]] = Counter()
    has_model = set[int]()
    for i, sent in enumerate(grid.messages):
        if sent.node_id in grid.node_ids[:NUM_LIMITED] and sent.array_bytes:
            if sent.direction == direction and sent.node_id in has_model:
                sizes[sent.node_id, bisect_right(ends, i)] += sent.array_bytes
            has_model.add(sent.node_id)
    return list(sizes.values())


def _measure_once(run: Run, path: Path | None) -> Figures:
    """Read a run's figures from a file, or else measure them and add them to it."""
    if path is not None and path.exists():
        for row in map(json.loads, path.read_text("utf-8").splitlines()):
            if row["run"] == run._asdict():
                return Figures(**row["figures"])
    figures = measure(run)
    if path is not None:
        row = {"run": run._asdict(), "figures": figures._asdict()}
        with path.open("a", encoding="utf-8") as file:
            print(json.dumps(row), file=file)
    return figures


class Row(NamedTuple):
    """The runs with one pair of limits, and those of plain Flower, by seed."""

    divisor: int
    upload_limit: int
    download_limit: int
    limited: Sequence[Figures]
    plain: Sequence[Figures]

    def format_cells(self) -> list[str]:
        """Return the limits, the largest rounds, and both accuracies against plain."""
        up = max(x.largest_up for x in self.limited)
        down = max(x.largest_down for x in self.limited)
        limits = f"{self.upload_limit} / {self.download_limit}"
        cells = [f"1/{self.divisor}", limits, f"{up} / {down}"]
        for name in _ACCURACIES:
            own = [getattr(figures, name) for figures in self.limited]
            plain = [getattr(figures, name) for figures in self.plain]
            gaps = [a - b for a, b in zip(own, plain, strict=True)]
            cells += f"{fmean(plain):.2f}%", format_mean(gaps, "+.2f")
        return cells


def measure_rows(
    runs: Sequence[Run], divisors: Sequence[int], path: Path | None = None
) -> list[Row]:
    """Repeat unlimited runs with plain Flower, and with shares of the first's bytes."""
    usual = _measure_once(runs[0], path)
    plain = [_measure_once(run._replace(is_compressed=False), path) for run in runs]
    rows = []
    for divisor in divisors:
        up, down = round(usual.mean_up / divisor), round(usual.mean_down / divisor)
        limited = [run._replace(upload_limit=up, download_limit=down) for run in runs]
        figures = [_measure_once(run, path) for run in limited]
        rows.append(Row(divisor, up, down, figures, plain))
    return rows


def draw_rows(path: Path, rows: Sequence[Row], task: str) -> None:
    """Plot both accuracies against the upload limit."""
    panels = []
    for name, label in _ACCURACIES.items():
        points = [(x.upload_limit, [getattr(f, name) for f in x.limited]) for x in rows]
        plain = fmean(getattr(figures, name) for figures in rows[0].plain)
        panels.append(build_panel(f"{label} (%)", points, {UNCOMPRESSED: plain}))
    draw_limits(path, panels, task)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.device_limits", description=__doc__
    )
    add = parser.add_argument
    add("--model", choices=MODELS, default="mlp")
    add("--clients-per-round", type=int, default=NUM_CLIENTS)
    add("--rounds", type=int, default=40)
    add("--seeds", type=int, nargs="+", default=[11, 12, 13])
    add("--divisors", type=int, nargs="+", default=[4, 8, 20], help="4 for a quarter")
    add("--results", type=Path, help="a file of runs, which are not measured again")
    add("--picture", type=Path, help="plot accuracy against the limit into this file")
    options = parser.parse_args(arguments)
    common = options.model, options.clients_per_round, options.rounds
    runs = [Run(*common, seed) for seed in options.seeds]
    rows = measure_rows(runs, options.divisors, options.results)
    headings = ["Share", "Limits (up / down)", "Largest round"]
    for label in _ACCURACIES.values():
        headings += f"{label}, plain Flower", "Difference (pp)"
    print(format_table(headings, (row.format_cells() for row in rows)))
    if options.picture:
        clients = f"{NUM_LIMITED} of {NUM_CLIENTS} clients limited"
        task = f"fashion-mnist, {options.model}, {clients}"
        draw_rows(options.picture, rows, f"{task}, {describe_seeds(options.seeds)}")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
