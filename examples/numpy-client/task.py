"""The model and the data: a small network for scikit-learn's handwritten digits."""

import torch
from flwr.common import NDArrays
from sklearn.datasets import load_digits
from torch import Tensor, nn

NUM_CLIENTS = 2
ADDRESS = "127.0.0.1:8080"


def build_model() -> nn.Module:
    """Return a convolutional network with BatchNorm."""
    return nn.Sequential(
        nn.Conv2d(1, 32, 3, padding=1),
        nn.BatchNorm2d(32),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32 * 8 * 8, 128),
        nn.ReLU(),
        nn.Linear(128, 10),
    )


def get_weights(model: nn.Module) -> NDArrays:
    """Return the model's parameters and buffers as a list of arrays."""
    return [value.cpu().numpy() for value in model.state_dict().values()]


def set_weights(model: nn.Module, weights: NDArrays) -> None:
    """Load a list of arrays into the model."""
    pairs = zip(model.state_dict(), weights, strict=True)
    model.load_state_dict({name: torch.tensor(value) for name, value in pairs})


def load_data(client: int) -> tuple[Tensor, Tensor]:
    """Return one client's share of the images and labels."""
    digits = load_digits()
    images = torch.tensor(digits.images / 16, dtype=torch.float32).unsqueeze(1)
    labels = torch.tensor(digits.target)
    return images[client::NUM_CLIENTS], labels[client::NUM_CLIENTS]
