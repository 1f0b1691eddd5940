"""Time a client's encoding on the CPU, and on a GPU that other clients train on.

Each client is a process with one thread, as on Ray. It trains a model on the GPU for 50
steps, and encodes its update with the default's compressor. Clients start one after the
other, so one's encoding meets the others' training. A time is the median of all clients
and repetitions, after one that warms up.
"""

import argparse
import time
from collections.abc import Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from functools import cache, partial
from statistics import median

import torch
from torch import Tensor
from torch.nn import functional

from fl_lowrank.clients.device_codec import DeviceCodec
from fl_lowrank.defaults import DEFAULT_UPLINK
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.rng import Rng
from fl_lowrank.types import State
from fl_lowrank.wire.requests import TRAIN, Request
from simulations.data.digits import load_digits
from simulations.local.training import SGD, select_device, train_locally
from simulations.models import build_model
from simulations.runner.parallel import process_context

MODELS = "lenet", "resnet20", "mlp", "resnet18-narrow", "cnn", "resnet18"
_SHAPE = 3, 32, 32
_REPETITIONS = 2
_START_INTERVAL_SECONDS = 0.05


@cache
def _load_samples() -> tuple[Tensor, Tensor]:
    """Return 500 digits in the shape of CIFAR-10's images."""
    digits = load_digits()
    x = functional.interpolate(digits.train_x[:500], _SHAPE[1:], mode="bilinear")
    return x.repeat(1, _SHAPE[0], 1, 1), digits.train_y[:500]


def time_client(name: str, device: str, client: int) -> list[tuple[float, float]]:
    """Return the seconds of the training and of the encoding, for each repetition."""
    torch.set_num_threads(1)
    model = build_model(name, _SHAPE, 10, seed=0).to(select_device())
    spec = parse_scheduled(DEFAULT_UPLINK).at(20)
    codec = DeviceCodec(Request(TRAIN, bytes(16), 1, (1, 1), 0, 5, 1, 1, spec), device)
    state: State = {}
    seconds = []
    time.sleep(client * _START_INTERVAL_SECONDS)
    for seed in range(1 + _REPETITIONS):
        before = {n: x.detach().clone() for n, x in model.named_parameters()}
        begin = time.perf_counter()
        samples = _load_samples()
        train_locally(
            model, SGD(model, 0.02), *samples, batch_size=50, seed=seed, steps=50
        )
        trained = time.perf_counter() - begin
        update = {
            n: (x - before[n]).detach().cpu() for n, x in model.named_parameters()
        }
        begin = time.perf_counter()
        _, state = codec.encode(update, state, Rng(seed))
        seconds.append((trained, time.perf_counter() - begin))
    return seconds[1:]


def _time_clients(pool: Executor, name: str, device: str, count: int) -> list[float]:
    found = pool.map(partial(time_client, name, device), range(count))
    pairs = [pair for of_client in found for pair in of_client]
    return [median(seconds) for seconds in zip(*pairs, strict=True)]


def main(arguments: Sequence[str] | None = None) -> None:
    """Print a row for each number of clients and each model."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 10])
    parser.add_argument("--models", nargs="+", default=MODELS)
    args = parser.parse_args(arguments)
    print(
        "| Clients | Model | Parameters | Training (s) | Encoding on the CPU (s) "
        "| Training (s) | Encoding on the GPU (s) |\n" + "|---" * 7 + "|"
    )
    context = process_context(__name__)
    for count in args.clients:
        with ProcessPoolExecutor(count, context) as pool:
            for name in args.models:
                size = sum(
                    map(torch.numel, build_model(name, _SHAPE, 10, 0).parameters())
                )
                times = [_time_clients(pool, name, x, count) for x in ("cpu", "cuda")]
                cells = " | ".join(f"{x:.3f}" for pair in times for x in pair)
                print(f"| {count} | {name} | {size:,} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
