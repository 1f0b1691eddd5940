"""Bytes of real update streams at equal error, for the default codec and for NNCodec.

NNCodec is Fraunhofer HHI's implementation of ISO/IEC 15938-17. Each stream holds the
updates of one client in a plain FedAvg run. Both codecs replay it with their own error
feedback. NNCodec's quantization parameter is discrete, so its size is interpolated to
the error that fl-lowrank has reached in the same round.
"""

import contextlib
import io
import math
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from typing import Any
from unittest import mock

import numpy as np
import torch
from rich.table import Table
from torch import Tensor, nn

from benchmarks.tasks import segmentation
from benchmarks.tasks.updates import flattened
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.rng import Rng
from fl_lowrank.tools.report.measuring import nmse
from simulations.data import Partitioning, load_dataset, partition_dataset
from simulations.data.plays import read_shakespeare

type Update = dict[str, Tensor]
_CONTEXT, _NUM_TEXTS, _TEXTS_PER_ROUND = 32, 30_000, 160


def _build_mlp() -> nn.Module:
    """Build a network with one hidden layer, for Fashion-MNIST."""
    return nn.Sequential(
        nn.Flatten(), nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10)
    )


def _build_cnn() -> nn.Module:
    layers = list[nn.Module]()
    for inputs, outputs in (3, 24), (24, 64), (64, 96), (96, 96):
        layers.append(nn.Conv2d(inputs, outputs, 3, padding=1, bias=False))
        layers += [
            nn.GroupNorm(4, outputs),
            nn.ReLU(),
            *[nn.MaxPool2d(2)] * (outputs < 96),
        ]
    return nn.Sequential(
        *layers, nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(384, 10)
    )


class _Transformer(nn.Module):
    """Predicts the next character of an ASCII text."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(128, 96)
        self.positions = nn.Parameter(torch.zeros(_CONTEXT, 96))
        layer = nn.TransformerEncoderLayer(
            96, 4, 384, 0.0, batch_first=True, norm_first=True
        )
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Linear(96, 128)

    def forward(self, x: Tensor) -> Any:
        mask = nn.Transformer.generate_square_subsequent_mask(_CONTEXT)
        hidden = self.layers(self.embedding(x) + self.positions, mask, is_causal=True)
        return self.head(hidden).mT


def _compute_cross_entropy(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    """Return the loss of a classifier."""
    return nn.functional.cross_entropy(model(x), y)


@dataclass(frozen=True)
class Task:
    """A FedAvg run; without a dataset, it trains on Shakespeare's text."""

    build: Callable[[], nn.Module]
    optimizer: Callable[..., torch.optim.Optimizer]
    num_clients: int
    num_rounds: int
    dataset: str = "fashion-mnist"
    num_examples: int = 4000
    loss: Callable[[nn.Module, Tensor, Tensor], Tensor] = _compute_cross_entropy


_ADAM = partial(torch.optim.AdamW, lr=1e-3)
TASKS = {
    "mlp_sgd": Task(_build_mlp, partial(torch.optim.SGD, lr=0.03), 10, 20),
    "mlp_adam": Task(_build_mlp, _ADAM, 10, 20),
    "cnn": Task(
        _build_cnn,
        partial(torch.optim.SGD, lr=0.02, momentum=0.9),
        4,
        16,
        "cifar10-16",
        1600,
    ),
    "unet": Task(
        segmentation.UNet,
        _ADAM,
        4,
        10,
        "fashion-mnist",
        640,
        segmentation.compute_dice_loss,
    ),
    "chars": Task(_Transformer, partial(_ADAM, lr=2e-3), 3, 16, ""),
}


def record_stream(task: Task) -> Iterator[tuple[int, Update]]:
    """Train with up to five clients a round; yield client 0's rounds and updates."""
    if task.dataset:
        data = load_dataset(task.dataset, task.num_examples)
        x, y, batch_size, most = data.train_x, data.train_y, 32, None
        split = Partitioning(
            task.dataset, task.num_examples, "dirichlet", 0.5, 0.0, 0, 0
        )
        parts = list(partition_dataset(split, task.num_clients))
    else:
        text = read_shakespeare().encode()[: _NUM_TEXTS * (_CONTEXT + 1)]
        rows = torch.tensor(list(text)).view(_NUM_TEXTS, -1)
        x, y, batch_size, most = rows[:, :-1], rows[:, 1:], 16, _TEXTS_PER_ROUND
        parts = np.array_split(np.arange(_NUM_TEXTS), task.num_clients)
    torch.manual_seed(0)
    model = task.build()
    weights = {name: p.detach().clone() for name, p in model.named_parameters()}
    for round_ in range(task.num_rounds):
        sampled = (
            np.random.default_rng(round_).permutation(task.num_clients)[:5].tolist()
        )
        start, total = weights, sum(len(parts[client]) for client in sampled)
        for client in sampled:
            model.load_state_dict(start, strict=False)
            optimizer = task.optimizer(model.parameters())
            order = np.random.default_rng((round_, client)).permutation(parts[client])
            for batch in torch.split(torch.from_numpy(order[:most]), batch_size):
                optimizer.zero_grad()
                torch.autograd.backward(task.loss(model, x[batch], y[batch]))
                optimizer.step()
            update = {n: p.detach() - start[n] for n, p in model.named_parameters()}
            share = len(parts[client]) / total
            weights = {name: w + share * update[name] for name, w in weights.items()}
            if not client:
                yield round_, update


def _send_with_waterfill(x: Update, target: float) -> tuple[float, Update]:
    data, _ = ModelCodec(f"waterfill(nmse={target})").encode(x, {}, Rng(0))
    return len(data), ModelCodec.decode(data, layout_of(x))


@cache
def _import_nncodec() -> Any:
    """Import the codec without its training framework, which needs many packages."""
    sys.modules.setdefault("nncodec.framework", mock.Mock())
    from nncodec import nnc

    return nnc


def _send_with_nncodec(x: Update, target: float) -> tuple[float, Update]:
    """Code with rate-distortion optimized trellis quantization, and a single step."""
    nnc, arrays = _import_nncodec(), {name: t.numpy() for name, t in x.items()}

    @cache
    def send(qp: int) -> tuple[float, int, Update]:
        with contextlib.redirect_stdout(io.StringIO()):
            data = nnc.compress(
                arrays,
                None,
                qp,
                nonweight_qp=qp,
                row_skipping=True,
                lambda_scale=0.3,
                return_bitstream=True,
            )
            decoded = nnc.decompress(data)
        found = {name: torch.from_numpy(decoded[name]).view_as(x[name]) for name in x}
        return math.log(nmse(flattened(x), flattened(found)) / target), len(data), found

    qp = round(2.0 * math.log2(4.0 * target * float(flattened(x).square().mean())))
    while not send(qp)[0] <= 0.0 < send(qp + 1)[0]:
        qp += 1 if send(qp)[0] <= 0.0 else -1
    misses, sizes, decoded = zip(send(qp), send(qp + 1), strict=True)
    return float(np.interp(0.0, misses, sizes)), decoded[misses[1] < -misses[0]]


def _replay(
    send: Callable[[Update, float], tuple[float, Update]],
    updates: list[Update],
    targets: list[float],
) -> tuple[float, list[float]]:
    """Send updates with error feedback; return their bytes, and the error of each."""
    residual, total, errors = dict[str, Tensor](), 0.0, []
    for update, target in zip(updates, targets, strict=True):
        x = {name: t + residual.get(name, 0.0) for name, t in update.items()}
        size, decoded = send(x, target)
        residual, total = {n: x[n] - decoded[n] for n in x}, total + size
        errors.append(nmse(flattened(x), flattened(decoded)))
    return total, errors


def compare_streams() -> Table:
    """Return a table of both codecs' bytes, at the default uplink's error targets."""
    table = Table("Stream", "fl-lowrank, kB", "NNCodec, kB", "Error / target")
    for name, task in TASKS.items():
        stream = dict(record_stream(task))
        updates, targets = [*stream.values()], [0.003 * 100 ** (r / 19) for r in stream]
        own, errors = _replay(_send_with_waterfill, updates, targets)
        other, _ = _replay(_send_with_nncodec, updates, errors)
        reached = np.mean(np.divide(errors, targets))
        table.add_row(name, f"{own / 1e3:.0f}", f"{other / 1e3:.0f}", f"{reached:.2f}")
    return table
