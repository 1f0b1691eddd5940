"""PyTorch DDP with this library's communication hook, against other hooks.

``python -m benchmarks.ddp_hook`` trains one model in two processes that communicate
over gloo on the loopback interface: uncompressed, with PyTorch's PowerSGD hook, and
with this library's compressors. Bytes are those that the kernel sent on one process's
sockets, excluding the first steps, in which PyTorch's hook sends uncompressed
gradients. Times are the CPU time of the fastest step, so other load on the machine has
little effect.
"""

import argparse
import itertools
import math
import multiprocessing
import os
import socket
import statistics
import struct
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
from rich.console import Console
from rich.table import Table
from torch import Tensor
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

from fl_lowrank.research.ddp_comm_hooks import CompressionState, compression_hook
from simulations.data import load_dataset
from simulations.local.training import SGD, evaluate
from simulations.models import build_model

NUM_PROCESSES = 2
#: Uncompressed warm-up steps: the minimum that PyTorch's hook allows.
NUM_WARMUP_STEPS = 2
FLOAT32 = "float32"
POWERSGD_HOOK = "PyTorch's powerSGD_hook, rank "
METHODS = (
    FLOAT32,
    f"{POWERSGD_HOOK}1",
    f"{POWERSGD_HOOK}4",
    "topk(fraction=0.01) >> natural()",
    "powersgd(rank=4) >> natural()",
    "powersgd(rank=4)",
    "sign()",
)
#: Offset of the count of sent bytes in Linux's ``struct tcp_info``.
_BYTES_SENT = 200


@dataclass(frozen=True)
class Task:
    """The training task that all methods share."""

    dataset: str = "digits"
    model: str = "digits-cnn"
    epochs: int = 15
    lr: float = 0.1
    batch_size: int = 16  # per process


@dataclass(frozen=True)
class Training:
    """Measurements of one process.

    Attributes
    ----------
    accuracy : float
        Accuracy of the model on the test set.
    step_bytes : float
        Average bytes that this process sent per step.
    step_ms : float
        CPU time of the fastest step, in milliseconds.
    """

    accuracy: float
    step_bytes: float
    step_ms: float


def register(model: DistributedDataParallel, method: str) -> None:
    """Register the hook of a method."""
    if method.startswith(POWERSGD_HOOK):
        from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as hooks

        rank = int(method.removeprefix(POWERSGD_HOOK))
        state = hooks.PowerSGDState(None, rank, start_powerSGD_iter=NUM_WARMUP_STEPS)
        model.register_comm_hook(state, hooks.powerSGD_hook)
    elif method != FLOAT32:
        model.register_comm_hook(CompressionState(model, method), compression_hook)


def sent_bytes() -> int:
    """Count the bytes that this process has sent on its open TCP connections."""
    total = 0
    for connection in psutil.Process().net_connections("tcp"):
        if connection.status != psutil.CONN_ESTABLISHED:
            continue
        with socket.socket(fileno=os.dup(connection.fd)) as copy:
            info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
        total += struct.unpack_from("Q", info, _BYTES_SENT)[0]
    return total


def train(rank: int, store: str, method: str, task: Task, seed: int) -> Training:
    """Train as one rank of the process group that uses the file store ``store``."""
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    file_store = dist.FileStore(store, NUM_PROCESSES)
    dist.init_process_group(
        "gloo", store=file_store, rank=rank, world_size=NUM_PROCESSES
    )
    try:
        return _trained(rank, method, task, seed)
    finally:
        dist.destroy_process_group()


def _trained(rank: int, method: str, task: Task, seed: int) -> Training:
    data = load_dataset(task.dataset)
    network = build_model(task.model, data.sample_shape, data.num_classes, seed)
    model = DistributedDataParallel(network)
    register(model, method)
    optimizer = SGD(model, task.lr)
    batches = batches_of(len(data.train_y), task, seed)
    bytes_before, best = 0, math.inf
    for step, batch in enumerate(batches):
        if step == NUM_WARMUP_STEPS:
            dist.barrier()
            bytes_before, best = sent_bytes(), math.inf
        begin = time.process_time()
        own = batch[rank::NUM_PROCESSES]
        optimizer.zero_grad()
        functional.cross_entropy(model(data.train_x[own]), data.train_y[own]).backward()
        optimizer.step()
        best = min(best, time.process_time() - begin)
    dist.barrier()  # all messages have arrived
    num_bytes, steps = sent_bytes() - bytes_before, len(batches) - NUM_WARMUP_STEPS
    _, accuracy = evaluate(network, data.test_x, data.test_y)
    return Training(accuracy, num_bytes / steps, 1000 * best)


def batches_of(count: int, task: Task, seed: int) -> list[Tensor]:
    """Return each step's sample indices for all processes; drop incomplete batches."""
    generator = torch.Generator().manual_seed(seed)
    size = NUM_PROCESSES * task.batch_size
    return [
        batch
        for _ in range(task.epochs)
        for batch in torch.randperm(count, generator=generator).split(size)
        if len(batch) == size
    ]


def measure(
    methods: Sequence[str], task: Task, seeds: Sequence[int]
) -> dict[str, list[Training]]:
    """Train with each method and seed, and return the measurements of rank 0."""
    found: dict[str, list[Training]] = {method: [] for method in methods}
    context = multiprocessing.get_context("spawn")
    # Start new processes for each run, so that no earlier connections are counted.
    pool = context.Pool(NUM_PROCESSES, maxtasksperchild=1)
    with pool, tempfile.TemporaryDirectory() as folder:
        for seed, method in itertools.product(seeds, methods):
            store = str(Path(folder) / f"{seed} {methods.index(method)}")
            # The ranks wait for each other, so no worker process gets two of them.
            tasks = [(rank, store, method, task, seed) for rank in range(NUM_PROCESSES)]
            found[method].append(pool.starmap(train, tasks, chunksize=1)[0])
            print(f"seed {seed}, {method}: {found[method][-1]}", file=sys.stderr)
    return found


def show(found: Mapping[str, Sequence[Training]], console: Console) -> None:
    """Print what was measured as a table."""
    table = Table()
    table.add_column("Gradient compression")
    for column in ("Accuracy", "Bytes per step", "Ratio", "CPU ms per step"):
        table.add_column(column, justify="right")
    most = max(t.step_bytes for runs in found.values() for t in runs)
    for method, runs in found.items():
        accuracy, step_bytes, step_ms = (
            statistics.mean(getattr(t, name) for t in runs)
            for name in ("accuracy", "step_bytes", "step_ms")
        )
        table.add_row(
            method,
            f"{accuracy:.3f}",
            f"{step_bytes:,.0f}",
            f"{most / step_bytes:.1f}x",
            f"{step_ms:.1f}",
        )
    console.print(table)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the table, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.ddp_hook",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--methods",
        nargs="+",
        default=list(METHODS),
        help="spec strings of compressors, or the names of PyTorch's hooks as in the "
        "table",
    )
    parser.add_argument(
        "--dataset", default=Task.dataset, help="dataset (default: %(default)s)"
    )
    parser.add_argument(
        "--model", default=Task.model, help="model (default: %(default)s)"
    )
    parser.add_argument(
        "--epochs", type=int, default=Task.epochs, help="number of epochs"
    )
    parser.add_argument("--lr", type=float, default=Task.lr, help="learning rate")
    parser.add_argument(
        "--batch-size",
        type=int,
        default=Task.batch_size,
        help="batch size per process",
    )
    parser.add_argument("--seeds", type=int, default=3, help="number of seeds")
    options = parser.parse_args(arguments)
    task = Task(
        *(options.dataset, options.model, options.epochs),
        *(options.lr, options.batch_size),
    )
    found = measure(options.methods, task, range(options.seeds))
    show(found, Console(width=None if sys.stdout.isatty() else 100))
    return 0


if __name__ == "__main__":
    sys.exit(main())
