"""A user's dataset and model, on which a simulation takes a fraction of a second."""

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset


def load_images() -> tuple[TensorDataset, TensorDataset, Tensor]:
    """Return training and test sets of 8-bit images, and each sample's owner."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randint(256, (220, 1, 8, 8), generator=generator, dtype=torch.uint8)
    y = torch.arange(220) % 4
    owners = torch.arange(200) // 40
    return TensorDataset(x[:200], y[:200]), TensorDataset(x[200:], y[200:]), owners


class Classifier(nn.Linear):
    """Accepts the images as integers and as floats, and starts alike with any seed."""

    def __init__(self) -> None:
        super().__init__(64, 4)
        nn.init.zeros_(self.weight)
        nn.init.zeros_(self.bias)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x.flatten(1) / 255.0)


class Binary(nn.Linear):
    """Returns one probability for 90 features, unless it is asked for more."""

    def __init__(self, num_classes: int = 1) -> None:
        super().__init__(90, num_classes)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x.flatten(1)).sigmoid()
