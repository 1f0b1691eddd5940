"""Five tasks with over a million trained parameters each.

Clients take 20 steps per round, so their updates are noisier and of higher rank than
those of the small tasks. Of a pretrained model, only the last block and a new head are
trained and exchanged; the block's inputs are cached in the temporary folder.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate, mse_loss

from simulations.data import Dataset
from simulations.data.partition import Indices

from ..federation import Optimizer, Task, build_mlp, load_partitions, sgd
from . import segmentation
from .pretrained_models import (
    DINO,
    LastBlocks,
    compute_block_inputs,
    load_cached_samples,
)

_NUM_TEST_IMAGES = 2500  # for the pretrained models
_NUM_USERS, _NUM_ITEMS, _NUM_FEATURES = 5000, 2**16, 16
_NUM_TEST_RATINGS = 200_000


def adam(lr: float) -> Optimizer:
    """Return Adam, without state from earlier rounds."""
    return lambda parameters, _: torch.optim.Adam(parameters, lr, fused=True)


def build_cnn() -> nn.Module:
    """Build a CNN with BatchNorm for color images of 16 x 16 pixels."""
    layers: list[nn.Module] = []
    for inputs, outputs in pairwise((3, 32, 128, 256)):
        convolution = nn.Conv2d(inputs, outputs, 3, stride=2, padding=1, bias=False)
        layers += convolution, nn.BatchNorm2d(outputs), nn.ReLU()
    return nn.Sequential(*layers, build_mlp(1024, 768, 10))


def load_resnet() -> tuple[Any, nn.Module]:
    """Return ResNet-18 as trained on ImageNet, and its last block."""
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file
    from torchvision.models import resnet18

    model = resnet18()
    path = hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors")
    model.load_state_dict(load_file(path))
    return model.eval(), model.layer4[-1]


def build_resnet_top() -> nn.Module:
    """Build the trained part of ResNet-18."""
    model, block = load_resnet()
    return nn.Sequential(block, model.avgpool, build_mlp(512, 10))


def load_transformer() -> tuple[Any, nn.Module]:
    """Return the vision transformer DINOv2, and its last block."""
    from transformers import AutoModel

    model = AutoModel.from_pretrained(DINO)
    return model.eval(), model.encoder.layer[-1]


def build_transformer_top() -> nn.Module:
    """Build the trained part of DINOv2."""
    model, block = load_transformer()
    return LastBlocks([block], model.layernorm, nn.Linear(384, 10), 0)


def load_activations(
    load_model: Callable[[], tuple[Any, nn.Module]], side: int, task: Task, seed: int
) -> tuple[Dataset, Sequence[Indices]]:
    """Load a task's data as the inputs of a block, from images enlarged to a side."""
    data, partitions = load_partitions(task, seed)

    def compute() -> Iterator[Tensor]:
        model, block = load_model()
        test = data.test_x[:_NUM_TEST_IMAGES], data.test_y[:_NUM_TEST_IMAGES]
        for images, labels in (data.train_x, data.train_y), test:
            enlarged = interpolate(images, side, mode="bilinear")
            yield compute_block_inputs(model, block, enlarged)
            yield labels

    name = f"{load_model.__name__}-{task.dataset}-{task.num_samples}-{side}"
    return replace(data, **vars(load_cached_samples(name, compute))), partitions


class Recommender(nn.Module):
    """Predicts a rating as the product of an item's embedding and a user's features."""

    def __init__(self, scale: float = 0.01) -> None:
        super().__init__()
        self.items = nn.Embedding(_NUM_ITEMS, _NUM_FEATURES)
        nn.init.normal_(self.items.weight, std=scale)
        generator = torch.Generator().manual_seed(0)
        self.users = torch.randn(_NUM_USERS, _NUM_FEATURES, generator=generator)

    def forward(self, pairs: Tensor) -> Tensor:
        """Return the rating of each pair of a user and an item."""
        users, items = pairs.T
        return torch.linalg.vecdot(self.users[users], self.items(items))


@torch.no_grad()
def draw_ratings(task: Task, seed: int) -> tuple[Dataset, Sequence[Indices]]:
    """Draw noisy ratings from a random `Recommender`; few items get most of them."""
    torch.manual_seed(seed + 1000)  # the initial model must not resemble the true one
    sizes = [task.num_samples, _NUM_TEST_RATINGS]
    users = torch.randint(_NUM_USERS, (sum(sizes),))
    popularity = torch.arange(1, _NUM_ITEMS + 1) ** -0.8
    items = torch.multinomial(popularity, len(users), replacement=True)
    pairs = torch.stack((users, items), dim=1)
    ratings = Recommender(_NUM_FEATURES**-0.5)(pairs) + 0.3 * torch.randn(len(pairs))
    (train_x, test_x), (train_y, test_y) = pairs.split(sizes), ratings.split(sizes)
    owners = train_x[:, 0].numpy() % task.num_clients
    partitions = [np.flatnonzero(owners == i) for i in range(task.num_clients)]
    return Dataset(train_x, train_y, test_x, test_y, num_classes=1), partitions


def compute_squared_error(model: nn.Module, pairs: Tensor, ratings: Tensor) -> Tensor:
    """Return the mean squared error of the predicted ratings."""
    return mse_loss(model(pairs), ratings)


_SITES = Task(
    "cifar10",
    num_clients=3,
    clients_per_round=3,
    num_rounds=8,
    local_steps=20,
    batch_size=16,
    evaluated_rounds=2,
)
TASKS = {
    "cnn": Task(
        "cifar10-16",
        build_cnn,
        optimizer=sgd(0.01, momentum=0.9),
        num_samples=20_000,
        num_rounds=12,
        local_steps=20,
    ),
    "resnet": replace(
        _SITES,
        model=build_resnet_top,
        optimizer=adam(1e-3),
        num_rounds=6,
        load=partial(load_activations, load_resnet, 64),
    ),
    "unet": replace(
        _SITES,
        dataset="fashion-mnist",
        model=partial(segmentation.UNet, (16, 32, 128), 256, (64, 32, 16)),
        optimizer=adam(1e-3),
        loss=segmentation.compute_dice_loss,
        score=segmentation.measure_dice,
    ),
    "transformer": replace(
        _SITES,
        model=build_transformer_top,
        optimizer=adam(3e-4),
        load=partial(load_activations, load_transformer, 56),
    ),
    "embedding": replace(
        _SITES,
        dataset="ratings",
        model=Recommender,
        optimizer=adam(0.02),
        num_samples=1_200_000,
        batch_size=20_000,
        load=draw_ratings,
        loss=compute_squared_error,
        score=lambda *arguments: float(compute_squared_error(*arguments)),
    ),
}
# In these runs, much of what error feedback defers never arrives.
TASKS |= {
    "two_rounds": replace(TASKS["transformer"], num_rounds=2, evaluated_rounds=1),
    "three_rounds": replace(TASKS["transformer"], num_rounds=3, evaluated_rounds=1),
    "rarely_sampled": replace(
        TASKS["cnn"], num_clients=30, clients_per_round=3, num_rounds=15
    ),
}
