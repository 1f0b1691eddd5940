"""The effect of compression on federated fine-tuning: loss, traffic and CPU time.

``python -m benchmarks.pretrained images`` fine-tunes the last block of a pretrained
model (see `pretrained_models`) on six clients with AdamW, for ten rounds of five steps.
For each uplink it prints the maximum delay: the largest number of rounds by which the
run trails the uncompressed one. The delay is computed from the mean loss over all
seeds, because a single run's loss barely falls in some rounds, so that a tiny
difference would count as a full round. The last columns are the CPU seconds, and the
fraction of the clients' time that is not training.

``--adapters`` trains LoRA adapters of the last two blocks instead. ``--square 32`` adds
rows for the smaller adapters of LoRA-XS, and ``--important 0.1`` for sending only some
of the adapters' entries. Both methods save traffic, but can delay training by several
rounds.

The benchmark needs ``transformers`` and ``peft``. The image task reads CIFAR-10 from
``FL_LOWRANK_DATA``, or downloads it.
"""

import argparse
import functools
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from logging import ERROR
from statistics import fmean
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from rich.console import Console
from rich.table import Table
from torch.nn.functional import cross_entropy

from fl_lowrank.clients import CompressionMod, load_moments, moments_of
from fl_lowrank.defaults import AUTO
from fl_lowrank.errors import quiet
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid

from .client_time import ClientTime
from .tasks.pretrained_models import TASKS, Task

NUM_CLIENTS, NUM_STEPS = 6, 5


@dataclass(frozen=True)
class Run:
    """One run: the initial loss and that of each round, the traffic and the time.

    ``fewer_up`` and ``fewer_down`` are the uplink and downlink compression ratios.
    ``kilobytes`` is the traffic per client and round, uplink plus downlink. ``share``
    is the fraction of the clients' CPU time that is not training.
    """

    losses: list[float]
    fewer_up: float
    fewer_down: float
    kilobytes: float
    seconds: float
    share: float


def train(
    task: Task,
    uplink: str,
    *,
    seed: int = 0,
    num_rounds: int = 10,
    num_steps: int = NUM_STEPS,
    every_round: bool = True,
    feedback: str = "ef",
    moments: bool = False,
    downlink: str | bool | None = None,
    preset: str = "default",
    segments: int = 1,
    important: float = 1.0,
    has_initial: bool = True,
) -> Run:
    """Fine-tune on clients that have the initial global model, or else download it.

    Without ``every_round``, only the final model is evaluated.

    With several ``segments``, each client sends a different subset of the arrays in
    each round, round-robin. ``important`` is the fraction of each adapter's entries
    that is sent; see `keep_important`.
    """
    network, samples = task.network, task.samples
    trained = {n: p for n, p in network.named_parameters() if p.requires_grad}
    first = ArrayRecord({n: p.detach().clone() for n, p in trained.items()})
    initial = (lambda context: first) if has_initial else None
    app = ClientApp(mods=[CompressionMod(initial_arrays=initial)])

    def load(arrays: ArrayRecord) -> None:
        network.load_state_dict(arrays.to_torch_state_dict(), strict=False)

    times = ClientTime()

    def answer(message: Message, context: Context) -> Message:
        begin = time.process_time()
        reply = app(message, context)
        times.total += time.process_time() - begin
        return reply

    @app.train()
    def fit(message: Message, context: Context) -> Message:
        begin_fit = time.process_time()
        received = message.content["arrays"]
        load(received)
        client = int(context.node_config["partition-id"])
        round_ = int(message.content["config"]["server-round"])
        optimizer = torch.optim.AdamW(trained.values(), lr=task.lr)
        if moments:
            load_moments(optimizer, network, message.content)
        own = task.clients[client]
        draws = torch.Generator().manual_seed((seed * 100 + round_) * 100 + client)
        for _ in range(num_steps):
            chosen = own[torch.randint(len(own), (task.batch,), generator=draws)]
            optimizer.zero_grad()
            found = network(samples.train_x[chosen])
            _loss(found, samples.train_y[chosen]).backward()
            optimizer.step()
        arrays = {n: p.detach().clone() for n, p in trained.items()}
        if segments > 1:  # scale up: the mean is over all clients
            for place, (name, begin) in enumerate(
                received.to_torch_state_dict().items()
            ):
                is_due = (place + client + round_) % segments == 0
                change = segments * (arrays[name] - begin) if is_due else 0.0
                arrays[name] = begin + change
        if important < 1.0:
            keep_important(arrays, received.to_torch_state_dict(), important)
        metrics = MetricRecord({"num-examples": len(own)})
        content = RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics})
        if moments:
            content["moments"] = moments_of(optimizer, network)
        times.training += time.process_time() - begin_fit
        return Message(content, reply_to=message)

    losses = list[float]()

    @torch.no_grad()
    def evaluate(round_: int, arrays: ArrayRecord) -> None:
        if not every_round and round_ < num_rounds:
            return
        load(arrays)
        found = torch.cat([network(x) for x in samples.test_x.split(100)])
        losses.append(float(_loss(found, samples.test_y)))

    strategy = Compressed(
        FedAvg(fraction_evaluate=0.0),
        uplink,
        feedback,
        downlink=downlink,
        preset=preset,
        moments=moments,
        seed=seed,
    )
    begin = time.process_time()
    with quiet(ERROR):
        grid = LoopbackGrid(answer, len(task.clients))
        strategy.start(grid, first, num_rounds=num_rounds, evaluate_fn=evaluate)
    load(first)
    rows = strategy.ledger.rounds()
    up, down = (
        sum(row[f"bytes_{direction}_dense"] for row in rows)
        / sum(row[f"bytes_{direction}"] for row in rows)
        for direction in ("up", "down")
    )
    size = fmean(row["bytes_up"] + row["bytes_down"] for row in rows)
    kilobytes = size / len(task.clients) / 1e3
    return Run(losses, up, down, kilobytes, time.process_time() - begin, times.share)


def _loss(found: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    return cross_entropy(found.flatten(0, -2), labels.flatten())


def keep_important(
    arrays: dict[str, torch.Tensor], before: Mapping[str, torch.Tensor], share: float
) -> None:
    """Revert the adapter changes that matter least to the product of both factors.

    A change is scored by its magnitude times the norm of the vector that it is
    multiplied with. This is the sparsification of FedSRD.
    """
    for name in [name for name in arrays if "lora_A" in name]:
        pair = name, name.replace("lora_A", "lora_B")
        a, b = (arrays[one] for one in pair)
        norms = b.norm(dim=0)[:, None], a.norm(dim=1)
        for one, norm in zip(pair, norms, strict=True):
            change = arrays[one] - before[one]
            scores = change.abs() * norm
            least = scores.quantile(1.0 - share)
            arrays[one] = before[one] + change * (scores >= least)


def rounds_behind(plain: Sequence[float], losses: Sequence[float]) -> list[float]:
    """Return, for each round, by how many rounds a run trails the baseline `plain`.

    Each loss is mapped to the time at which the baseline first reached it, by linear
    interpolation of the baseline's running minimum.
    """
    least = np.minimum.accumulate(plain)
    falls = np.diff(least, prepend=np.inf) < 0
    rounds = np.flatnonzero(falls).astype(float)
    own, reached = (
        np.interp(-np.asarray(x), -least[falls], rounds) for x in (plain, losses)
    )
    found: list[float] = (own - reached)[1:].tolist()
    return found


@dataclass(frozen=True)
class Trained:
    """The choice of task and of trainable parameters.

    Attributes
    ----------
    kind : str
        One of `TASKS`.
    adapters : bool
        Whether to train adapters instead of the last block.
    square : int
        Rank of the LoRA-XS adapters; 0 for ordinary LoRA.
    lr : float, optional
        Overrides the task's learning rate.
    """

    kind: str
    adapters: bool
    square: int = 0
    lr: float | None = None


@functools.cache
def _task(trained: Trained, seed: int) -> Task:
    task = TASKS[trained.kind](
        adapters=trained.adapters,
        square=trained.square,
        num_clients=NUM_CLIENTS,
        seed=seed,
    )
    return replace(task, lr=trained.lr or task.lr)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print a table."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.pretrained",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("task", choices=TASKS, help="fine-tuning task")
    parser.add_argument(
        "uplinks",
        nargs="*",
        help="spec strings of the uplink compressors (default: the library's default)",
    )
    parser.add_argument(
        "--adapters",
        action="store_true",
        help="train LoRA adapters of the last two blocks",
    )
    parser.add_argument(
        "--square",
        type=int,
        action="append",
        default=[],
        metavar="RANK",
        help="also train LoRA-XS adapters of this rank, with LoRA as the baseline",
    )
    parser.add_argument("--square-lr", type=float, help="learning rate for LoRA-XS")
    parser.add_argument(
        "--moments", action="store_true", help="also exchange AdamW's moments"
    )
    parser.add_argument(
        "--downlink",
        nargs="?",
        const=AUTO,
        help="compress the downlink with this spec string, or with the default if "
        "none follows",
    )
    parser.add_argument(
        "--segments",
        type=int,
        default=1,
        help="send one of this many subsets of the arrays per round, round-robin",
    )
    parser.add_argument(
        "--important",
        type=float,
        default=1.0,
        help="fraction of the adapters' entries to send, by importance (FedSRD)",
    )
    parser.add_argument("--rounds", type=int, default=10, help="number of rounds")
    parser.add_argument("--seeds", type=int, default=1, help="number of seeds")
    given = parser.parse_intermixed_args(arguments)
    torch.set_num_threads(1)
    names = "moments", "downlink", "segments", "important"
    settings = {name: getattr(given, name) for name in names}
    rows: dict[str, dict[str, Any]] = {"identity()": {}}
    rows |= dict.fromkeys(given.uplinks or [AUTO], settings)
    adapters = given.adapters or bool(given.square)
    kinds = {"": Trained(given.task, adapters)} | {
        f"LoRA-XS {rank}, ": Trained(given.task, adapters, rank, given.square_lr)
        for rank in given.square
    }
    headers = (
        *("Uplink", "Final\nloss", "Max delay\n(rounds)", "Uplink\nratio"),
        *(
            "Downlink\nratio",
            "kB per client\nand round",
            "CPU\n(s)",
            "Client time\nnot training",
        ),
    )
    table, plain = Table(*headers), list[Run]()
    for kind, (uplink, of_row) in product(kinds, rows.items()):
        runs = [
            train(
                _task(kinds[kind], seed),
                uplink,
                seed=seed,
                num_rounds=given.rounds,
                **of_row,
            )
            for seed in range(given.seeds)
        ]
        plain = plain or runs
        baseline_losses, own = (
            np.mean([run.losses for run in of_seeds], axis=0)
            for of_seeds in (plain, runs)
        )
        table.add_row(
            kind + uplink,
            f"{fmean(run.losses[-1] for run in runs):.3f}",
            f"{max(rounds_behind(baseline_losses, own)):.2f}",
            f"{fmean(run.fewer_up for run in runs):.0f}x",
            f"{fmean(run.fewer_down for run in runs):.0f}x",
            f"{fmean(run.kilobytes for run in runs):.1f}",
            f"{fmean(run.seconds for run in runs):.0f}",
            f"{fmean(run.share for run in runs):.0%}",
        )
    Console(width=None if sys.stdout.isatty() else 120).print(table)
    return 0


if __name__ == "__main__":
    sys.exit(main())
