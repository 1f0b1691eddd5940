"""Small models with their data, each sensitive to another kind of error."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss, one_hot

from simulations.data.digits import load_digits

#: The arrays of a module, in the order of its ``state_dict``.
Model = list[np.ndarray]
NUM_EXAMPLES = 1200


@dataclass(frozen=True)
class Task:
    """A module, its examples, and how a client trains it in one round.

    Clients get consecutive examples, so the order decides how their data differ.
    """

    module: nn.Module
    inputs: Tensor
    targets: Tensor
    loss: Callable[[Tensor, Tensor], Tensor]
    rate: float = 0.003
    optimizer: type[torch.optim.Optimizer] = torch.optim.Adam
    num_steps: int = 6
    batch_size: int = 32
    initial: Model = field(default_factory=list)

    def split(self, num_clients: int) -> list[Task]:
        parts = (x.tensor_split(num_clients) for x in (self.inputs, self.targets))
        return [replace(self, inputs=x, targets=y) for x, y in zip(*parts, strict=True)]

    def copy_model(self) -> Model:
        return [x.numpy().copy() for x in self.module.state_dict().values()]

    def load_model(self, model: Model) -> None:
        """Load arrays of any width, and ignore those after the module's own."""
        tensors = self.module.state_dict(keep_vars=True).values()
        for tensor, array in zip(tensors, model, strict=False):
            tensor.data = torch.tensor(array).to(tensor.dtype)

    def train(self, model: Model, seed: int, drift: Sequence[np.ndarray] = ()) -> Model:
        """Return the trained model; ``drift`` is added to each step's gradients."""
        self.load_model(model)
        weights = list(self.module.train().parameters())
        optimizer = self.optimizer(weights, self.rate)
        shape = self.num_steps, self.batch_size
        for batch in np.random.default_rng(seed).integers(len(self.inputs), size=shape):
            self.loss(self.module(self.inputs[batch]), self.targets[batch]).backward()
            for weight, term in zip(weights, drift, strict=False):
                weight.grad += torch.from_numpy(term)
            optimizer.step()
            optimizer.zero_grad()
        return self.copy_model()

    @torch.no_grad()
    def compute_loss(self, model: Model) -> float:
        self.load_model(model)
        return float(self.loss(self.module.eval()(self.inputs), self.targets))


def _stack_layers(*widths: int) -> nn.Sequential:
    layers = [f for pair in pairwise(widths) for f in (nn.Linear(*pair), nn.ReLU())]
    return nn.Sequential(*layers[:-1])


def _classify_digits(*layers: nn.Module) -> Task:
    digits = load_digits()
    chosen = torch.randperm(len(digits.train_y))[:NUM_EXAMPLES]
    module = nn.Sequential(*layers)
    return Task(module, digits.train_x[chosen], digits.train_y[chosen], cross_entropy)


def create_classifier() -> Task:
    return _classify_digits(nn.Flatten(), _stack_layers(64, 96, 48, 10))


def create_skewed() -> Task:
    """Create a classifier for plain SGD, whose clients each see few classes."""
    task = _classify_digits(nn.Flatten(), _stack_layers(64, 64, 64, 10))
    order = (task.targets + torch.randn(NUM_EXAMPLES)).argsort()
    task = replace(task, inputs=task.inputs[order], targets=task.targets[order])
    return replace(task, optimizer=torch.optim.SGD, rate=0.1, num_steps=10)


def create_fedsgd() -> Task:
    """Create a wide classifier whose clients take one large gradient step."""
    task = create_skewed()
    module = nn.Sequential(nn.Flatten(), _stack_layers(64, 200, 200, 10))
    return replace(task, module=module, rate=0.4, num_steps=1, batch_size=300)


def create_batchnorm() -> Task:
    blocks = (
        nn.Sequential(nn.Conv2d(a, b, 3, 2, 1), nn.BatchNorm2d(b), nn.ReLU())
        for a, b in pairwise((1, 24, 32))
    )
    return _classify_digits(*blocks, nn.Flatten(), nn.Linear(128, 10))


class _RowReader(nn.GRU):
    def forward(self, images: Tensor) -> Tensor:
        return super().forward(images.view(-1, 4, 16))[1][0]


def create_recurrent() -> Task:
    task = _classify_digits(_RowReader(16, 40, batch_first=True), nn.Linear(40, 10))
    return replace(task, rate=0.01)


def create_backbone() -> Task:
    """Create a classifier with a new head on trained, frozen layers."""
    task = create_classifier()
    replace(task, num_steps=200).train(task.copy_model(), 0)
    task.module.requires_grad_(False)
    task.module[-1][-1] = nn.Linear(48, 10)
    return task


def create_embedding() -> Task:
    """Create a table of which each client uses a few rows."""
    vocabularies = [torch.randperm(80)[:size] for size in (6, 9, 12, 20)]
    shape = NUM_EXAMPLES // 4, 5
    tokens = torch.cat([v[torch.randint(len(v), shape)] for v in vocabularies])
    labels = torch.randn(80, 4)[tokens].sum(1).argmax(1)
    module = nn.Sequential(nn.EmbeddingBag(80, 128), nn.Linear(128, 4))
    return Task(module, tokens, labels, cross_entropy, rate=0.01)


class _Scaler(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.register_buffer("spread", 10 ** (4 * torch.rand(width) - 1))
        self.register_buffer("center", 2 * self.spread * torch.randn(width))

    def forward(self, x: Tensor) -> Tensor:
        return (x - self.center) / self.spread


def create_scaler() -> Task:
    """Create a regression that standardizes its inputs with constant buffers."""
    scaler = _Scaler(64)
    standard = torch.randn(NUM_EXAMPLES, 64)
    inputs = standard * scaler.spread + scaler.center
    targets = standard[:, :8].sum(1, keepdim=True) / 3
    targets += 0.25 * torch.randn_like(targets)
    module = nn.Sequential(scaler, _stack_layers(64, 64, 32, 1))
    return Task(module, inputs, targets, mse_loss)


def create_raw() -> Task:
    """Create a regression whose features and weights span four orders of magnitude."""
    scales = torch.logspace(-2, 2, 100)
    standard = torch.randn(NUM_EXAMPLES, 100)
    targets = standard @ torch.randn(100, 50) + torch.randn(NUM_EXAMPLES, 50)
    module = nn.Linear(100, 50, bias=False)
    nn.init.zeros_(module.weight).register_hook(lambda gradient: gradient / scales**2)
    task = Task(module, standard * scales, targets, mse_loss, rate=5.0)
    return replace(task, optimizer=torch.optim.SGD, num_steps=3, batch_size=256)


def create_autoencoder() -> Task:
    """Create a model whose loss is tiny compared with its outputs."""
    signal = torch.randn(NUM_EXAMPLES, 6) @ torch.randn(6, 64) / 3
    readings = signal + 0.03 * torch.randn_like(signal)
    return Task(_stack_layers(64, 64, 24, 64), readings, readings, mse_loss)


class _QuantizedAutoencoder(nn.Module):
    """A VQ-VAE, whose codes are the quotients of two moving averages."""

    def __init__(self, num_codes: int = 64, width: int = 8) -> None:
        super().__init__()
        self.encoder = _stack_layers(64, 64, 4 * width)
        self.decoder = _stack_layers(4 * width, 64, 64)
        self.register_buffer("codes", 0.3 * torch.randn(num_codes, width))
        self.register_buffer("sums", self.codes.clone())
        self.register_buffer("counts", torch.ones(num_codes))

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return the reconstruction, and the encoder's distance from its codes."""
        latent = self.encoder(x)
        vectors = latent.detach().view(-1, self.codes.shape[1])
        nearest = torch.cdist(vectors, self.codes).argmin(1)
        quantized = self.codes[nearest].view_as(latent)
        if self.training:
            members = one_hot(nearest, len(self.codes)).float()
            self.counts.lerp_(members.sum(0), 0.05)
            self.sums.lerp_(members.T @ vectors, 0.05)
            self.codes.copy_(self.sums / (self.counts[:, None] + 1e-5))
        straight_through = latent + (quantized - latent).detach()
        return self.decoder(straight_through), mse_loss(latent, quantized)


def create_codebook() -> Task:
    """Create a VQ-VAE. The averages of its unused codes shrink like decayed weights."""

    def compute_loss(outputs: tuple[Tensor, Tensor], images: Tensor) -> Tensor:
        reconstruction, commitment = outputs
        return mse_loss(reconstruction, images) + 0.25 * commitment

    images = create_skewed().inputs.flatten(1)
    images = (images - images.min()) / (images.max() - images.min())
    task = Task(_QuantizedAutoencoder(), images, images, compute_loss, rate=0.002)
    return replace(task, num_steps=12, batch_size=128)


TASKS = {
    "classifier": create_classifier,
    "skewed": create_skewed,
    "fedsgd": create_fedsgd,
    "batchnorm": create_batchnorm,
    "recurrent": create_recurrent,
    "backbone": create_backbone,
    "embedding": create_embedding,
    "scaler": create_scaler,
    "raw": create_raw,
    "autoencoder": create_autoencoder,
    "codebook": create_codebook,
}


@cache
def prepare_task(name: str, seed: int, *, is_pretrained: bool) -> Task:
    """Return a task with its initial model.

    A pretrained model has seen half of the examples, and is tuned at a low rate, so its
    updates are far smaller than its weights.
    """
    with torch.random.fork_rng(devices=()):
        torch.manual_seed(seed)
        task = TASKS[name]()
    if is_pretrained:
        half = replace(task, inputs=task.inputs[::2], targets=task.targets[::2])
        replace(half, num_steps=100 * task.num_steps).train(task.copy_model(), seed)
        task = replace(task, rate=task.rate / 20)
    return replace(task, initial=task.copy_model())
