"""Tasks whose clients rarely return, and whose accuracy still rises at the end.

On such tasks, a residual that is never delivered shows as lost accuracy.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor, nn

from fl_lowrank.strategies import FedBuff
from simulations.data import Dataset
from simulations.data.partition import Indices
from simulations.data.plays import load_shakespeare
from simulations.models.lenet import LeNet

from ..federation import Task, build_mlp, measure_in_batches, sgd
from .large_tasks import adam

_CONTEXT = 12  # characters from which the next one is predicted
_NUM_CHARACTERS = 65
_EMBEDDING_WIDTH = 24


def build_character_model() -> nn.Module:
    """Build a network that predicts the next character."""
    return nn.Sequential(
        nn.Embedding(_NUM_CHARACTERS, _EMBEDDING_WIDTH),
        build_mlp(_CONTEXT * _EMBEDDING_WIDTH, 128, 128, _NUM_CHARACTERS),
    )


def _split_contexts(windows: Tensor) -> tuple[Tensor, Tensor]:
    """Return all contexts within some windows of text, and their next characters."""
    samples = windows.unfold(1, _CONTEXT + 1, 1).flatten(0, 1)
    return samples[:, :-1], samples[:, -1]


def load_roles(task: Task, seed: int) -> tuple[Dataset, Sequence[Indices]]:
    """Return Tiny Shakespeare, with one client for each of the longest roles."""
    del seed
    plays = load_shakespeare()
    assert plays.owners is not None
    train_x, train_y = _split_contexts(plays.train_x)
    test_x, test_y = _split_contexts(plays.test_x)
    owners = plays.owners.repeat_interleave(len(train_x) // len(plays.train_x))
    roles = torch.bincount(owners).argsort(descending=True, stable=True)
    partitions = [np.flatnonzero(owners == role) for role in roles[: task.num_clients]]
    return Dataset(train_x, train_y, test_x, test_y, plays.num_classes), partitions


def build_cnn() -> nn.Module:
    """Build a CNN with GroupNorm for color images of 16 x 16 pixels."""
    layers: list[nn.Module] = []
    for inputs, outputs in pairwise((3, 32, 64)):
        convolution = nn.Conv2d(inputs, outputs, 3, stride=2, padding=1, bias=False)
        layers += convolution, nn.GroupNorm(4, outputs), nn.ReLU()
    return nn.Sequential(*layers, build_mlp(1024, 64, 10))


def build_batchnorm_cnn(side: int, channels: Sequence[int], hidden: int) -> nn.Module:
    """Build a CNN with BatchNorm for color images of ``side`` x ``side`` pixels."""
    layers: list[nn.Module] = []
    for inputs, outputs in pairwise((3, *channels)):
        convolution = nn.Conv2d(inputs, outputs, 3, padding=1, bias=False)
        layers += convolution, nn.MaxPool2d(2), nn.BatchNorm2d(outputs), nn.ReLU()
    num_features = channels[-1] * (side // 2 ** len(channels)) ** 2
    model = nn.Sequential(*layers, build_mlp(num_features, hidden, 10))
    return model.to(memory_format=torch.channels_last)  # trains faster on a CPU


def build_lenet() -> nn.Module:
    """Build a CNN like that of Flower's quickstart, for Fashion-MNIST."""
    layers = list(LeNet().build((1, 28, 28), 10).children())
    # Array names seed the compressors, so these stay as in the stored runs.
    model = nn.Sequential(*layers[:6], nn.Sequential(*layers[6:]))
    return model.to(memory_format=torch.channels_last)


_SHAKESPEARE = Task(
    "shakespeare",
    build_character_model,
    optimizer=adam(1e-3),
    num_clients=200,
    clients_per_round=4,
    num_rounds=60,
    local_steps=10,
    batch_size=48,
    evaluated_rounds=5,
    load=load_roles,
)
_CIFAR10 = Task(
    "cifar10-16",
    build_cnn,
    optimizer=sgd(0.02, momentum=0.9),
    num_samples=50_000,
    num_clients=200,
    num_rounds=60,
    evaluated_rounds=10,
)
_BATCHNORM = replace(
    _CIFAR10,
    model=partial(build_batchnorm_cnn, 16, (32, 32, 64), 256),
    optimizer=sgd(0.05),
    local_steps=50,
    batch_size=16,
)
TASKS = {
    "shakespeare": _SHAKESPEARE,
    "cifar10": _CIFAR10,
    "batchnorm": _BATCHNORM,
    "batchnorm32": replace(
        _BATCHNORM,
        dataset="cifar10",
        model=partial(build_batchnorm_cnn, 32, (16, 32, 64), 128),
        score=measure_in_batches,
    ),
    "fedbuff": replace(_SHAKESPEARE, strategy=partial(FedBuff, 6, 3)),
    "sites_in_turn": replace(
        _SHAKESPEARE, num_clients=12, clients_per_round=1, takes_turns=True
    ),
}
#: Smaller fleets, whose clients return after a few rounds.
SAMPLED_TASKS = {
    f"lenet_of_{num_clients}": Task(
        model=build_lenet,
        optimizer=sgd(0.03, momentum=0.9),
        num_samples=200 * num_clients,
        num_clients=num_clients,
        clients_per_round=4,
        evaluated_rounds=6,
        score=measure_in_batches,
    )
    for num_clients in (8, 20, 40)
}
