"""The model, the data and the training, in plain PyTorch."""

import numpy as np
import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

NUM_TEST = 297


def build_model(weights: list[np.ndarray] | None = None) -> nn.Module:
    """Build a network for images of 8 x 8 pixels, with the given or random weights."""
    model = nn.Sequential(
        *(nn.Linear(64, 384), nn.ReLU(), nn.Linear(384, 256), nn.ReLU()),
        nn.Linear(256, 10),
    )
    if weights is not None:
        pairs = zip(model.state_dict(), weights, strict=True)
        model.load_state_dict({name: torch.tensor(x) for name, x in pairs})
    return model


def get_weights(model: nn.Module) -> list[np.ndarray]:
    """Return a model's arrays."""
    return [x.numpy() for x in model.state_dict().values()]


def load_samples(selection: slice) -> tuple[Tensor, Tensor]:
    """Return some of scikit-learn's 1,797 digits, and their labels."""
    images, labels = load_digits(return_X_y=True)
    pixels = torch.tensor(images[selection], dtype=torch.float32) / 16.0
    return pixels, torch.tensor(labels[selection], dtype=torch.int64)


def train(model: nn.Module, images: Tensor, labels: Tensor, lr: float) -> None:
    """Train for one epoch."""
    optimizer = torch.optim.SGD(model.parameters(), lr)
    for batch in torch.randperm(len(labels)).split(10):
        optimizer.zero_grad()
        cross_entropy(model(images[batch]), labels[batch]).backward()
        optimizer.step()


@torch.no_grad()
def test(model: nn.Module) -> tuple[float, float]:
    """Return the loss and the accuracy on the digits that no client has."""
    images, labels = load_samples(slice(NUM_TEST))
    logits = model(images)
    accuracy = (logits.argmax(1) == labels).float().mean()
    return cross_entropy(logits, labels).item(), accuracy.item()
