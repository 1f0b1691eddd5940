"""The model, data loading and training, in plain PyTorch."""

import numpy as np
import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset


class Net(nn.Module):
    """A small convolutional network for images of 8 x 8 pixels."""

    def __init__(self) -> None:
        super().__init__()
        self.conv = nn.Conv2d(1, 32, 3, padding=1)
        self.fc1 = nn.Linear(32 * 4 * 4, 128)
        self.fc2 = nn.Linear(128, 10)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits of the ten classes."""
        x = functional.max_pool2d(functional.relu(self.conv(x)), 2)
        return self.fc2(functional.relu(self.fc1(x.flatten(1))))


def load_partition(partition: int, num_partitions: int) -> TensorDataset:
    """Return a simulated client's partition of scikit-learn's 1,797 digits."""
    digits = load_digits()
    own = slice(partition, None, num_partitions)
    return _samples(digits.images[own], digits.target[own])


def load_file(path: str) -> TensorDataset:
    """Load a deployed client's data from a file such as `demo_data` writes."""
    with np.load(path) as file:
        return _samples(file["images"], file["labels"])


def _samples(images: np.ndarray, labels: np.ndarray) -> TensorDataset:
    pixels = torch.tensor(images, dtype=torch.float32).unsqueeze(1) / 16.0
    return TensorDataset(pixels, torch.tensor(labels, dtype=torch.int64))


def split(samples: TensorDataset) -> tuple[DataLoader, DataLoader]:
    """Split the samples 80/20 into train and test loaders, with a fixed seed."""
    sizes = [len(samples) - len(samples) // 5, len(samples) // 5]
    rng = torch.Generator().manual_seed(0)
    training, testing = torch.utils.data.random_split(samples, sizes, generator=rng)
    return DataLoader(training, batch_size=16, shuffle=True), DataLoader(testing, 64)


def train(model: Net, batches: DataLoader, epochs: int, lr: float) -> float:
    """Train the model, and return the mean loss."""
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    losses = []
    for _ in range(epochs):
        for images, labels in batches:
            optimizer.zero_grad()
            loss = functional.cross_entropy(model(images), labels)
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
    return sum(losses) / len(losses)


@torch.no_grad()
def test(model: Net, batches: DataLoader) -> float:
    """Return the model's accuracy."""
    correct = sum(
        int((model(images).argmax(1) == labels).sum()) for images, labels in batches
    )
    return correct / len(batches.dataset)
