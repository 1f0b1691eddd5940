"""Tasks whose final score is sensitive to the compression error."""

import math
from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy, mse_loss, one_hot

from simulations.data import Dataset, load_dataset
from simulations.data.partition import Indices

from ..federation import Task, build_mlp, load_partitions
from .large_tasks import adam

_RANK, _ADAPTER_SCALE, _ADAPTER_ROUNDS = 8, 2.0, 50
_NUM_PRETRAINING_IMAGES = 20_000
_NUM_CODES, _CODE_WIDTH, _CODES_PER_IMAGE = 64, 8, 4
_CODEBOOK_MOMENTUM, _COMMITMENT_WEIGHT = 0.05, 0.25


class AdaptedLinear(nn.Module):
    """A frozen linear layer with a LoRA adapter, which alone is in the state dict."""

    weight: Tensor
    bias: Tensor

    def __init__(self, frozen: nn.Linear) -> None:
        super().__init__()
        self.register_buffer("weight", frozen.weight.detach(), persistent=False)
        self.register_buffer("bias", frozen.bias.detach(), persistent=False)
        self.down = nn.Linear(frozen.in_features, _RANK, bias=False)
        self.up = nn.Linear(_RANK, frozen.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Tensor:
        """Apply the layer and its adapter."""
        adaptation: Tensor = _ADAPTER_SCALE * self.up(self.down(x))
        return x @ self.weight.T + self.bias + adaptation


def build_adapted_mlp() -> nn.Module:
    """Pretrain an MLP on Fashion-MNIST at 14 x 14 pixels, and add adapters."""
    data = load_dataset("fashion-mnist", _NUM_PRETRAINING_IMAGES)
    model = build_mlp(196, 256, 256, 10)
    optimizer = torch.optim.Adam(model.parameters())
    for batch in torch.randperm(_NUM_PRETRAINING_IMAGES).split(100):
        optimizer.zero_grad()
        logits = model(avg_pool2d(data.train_x[batch], 2))
        torch.autograd.backward(cross_entropy(logits, data.train_y[batch]))
        optimizer.step()
    return nn.Sequential(
        *(AdaptedLinear(x) if isinstance(x, nn.Linear) else x for x in model)
    )


def load_inverted_images(task: Task, seed: int) -> tuple[Dataset, Sequence[Indices]]:
    """Return a task's images inverted and at half their side, and their partitions."""
    data, partitions = load_partitions(task, seed)
    train_x, test_x = (-avg_pool2d(x, 2) for x in (data.train_x, data.test_x))
    return replace(data, train_x=train_x, test_x=test_x), partitions


def build_cosine_adamw(
    parameters: list[nn.Parameter], round_: int
) -> torch.optim.Optimizer:
    """Return AdamW with a cosine schedule that ends at 1% of the learning rate."""
    factor = 0.51 + 0.5 * math.cos(math.pi * round_ / _ADAPTER_ROUNDS)
    return torch.optim.AdamW(parameters, 0.003 * factor, fused=True)


class VectorQuantizedAutoencoder(nn.Module):
    """A VQ-VAE for digits, whose codebook is a quotient of two running averages."""

    codebook: Tensor
    sums: Tensor
    counts: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.encoder = build_mlp(64, 64, _CODES_PER_IMAGE * _CODE_WIDTH)
        self.decoder = build_mlp(_CODES_PER_IMAGE * _CODE_WIDTH, 64, 64)
        self.register_buffer("codebook", 0.3 * torch.randn(_NUM_CODES, _CODE_WIDTH))
        self.register_buffer("sums", self.codebook.clone())
        self.register_buffer("counts", torch.ones(_NUM_CODES))

    def forward(self, images: Tensor) -> Tensor:
        """Return the reconstruction loss plus the commitment loss."""
        latents = self.encoder(images)
        vectors = latents.detach().view(-1, _CODE_WIDTH)
        nearest = torch.cdist(vectors, self.codebook).argmin(1)
        codes = self.codebook[nearest].view_as(latents)
        if self.training:
            self._update_codebook(vectors, nearest)
        # The gradient passes straight through the quantization.
        decoded = self.decoder(latents + (codes - latents).detach())
        commitment = _COMMITMENT_WEIGHT * mse_loss(latents, codes)
        return mse_loss(decoded, images.flatten(1)) + commitment

    def _update_codebook(self, vectors: Tensor, nearest: Tensor) -> None:
        assignments = one_hot(nearest, _NUM_CODES).float()
        self.counts.lerp_(assignments.sum(0), _CODEBOOK_MOMENTUM)
        self.sums.lerp_(assignments.T @ vectors, _CODEBOOK_MOMENTUM)
        self.codebook.copy_(self.sums / (self.counts[:, None] + 1e-5))


TASKS = {
    "lora": Task(
        model=build_adapted_mlp,
        optimizer=build_cosine_adamw,
        num_samples=6400,
        num_clients=40,
        clients_per_round=4,
        num_rounds=_ADAPTER_ROUNDS,
        batch_size=20,
        evaluated_rounds=5,
        load=load_inverted_images,
    ),
    "codebook": Task(
        "digits",
        VectorQuantizedAutoencoder,
        optimizer=adam(0.002),
        num_clients=6,
        clients_per_round=6,
        num_rounds=30,
        local_steps=12,
        batch_size=2000,  # all of a client's data
        loss=lambda model, images, _: model(images),
        score=lambda model, images, _: float(model(images)),
    ),
}
