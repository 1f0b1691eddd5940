"""Model updates after a few training steps on real data, as clients send them.

The networks are those of the FedAvg literature and of common CIFAR experiments. They
train on Fashion-MNIST and CIFAR-10, except ``digits-cnn``, which uses scikit-learn's
digits.
"""

import os

from torch import Tensor

from benchmarks.tasks.updates import local_update
from simulations.data import load_dataset
from simulations.data.dataset import DATA_VARIABLE

#: By model: the dataset, number of batches, batch size and learning rate.
TRAINING = {
    "digits-cnn": ("digits", 60, 16, 0.1),
    "cnn": ("fashion-mnist", 40, 32, 0.05),
    "resnet20": ("cifar10", 20, 32, 0.1),
    "resnet18": ("cifar10", 20, 32, 0.1),
}


def available(*names: str) -> list[str]:
    """Return the models whose data is available without a download."""
    found = bool(os.environ.get(DATA_VARIABLE))
    return [name for name in names if found or TRAINING[name][0] == "digits"]


def real_update(name: str, seed: int = 0) -> dict[str, Tensor]:
    """Train a model of `TRAINING` for a few batches, and return its update."""
    dataset, num_batches, batch_size, lr = TRAINING[name]
    data = load_dataset(dataset, num_batches * batch_size)
    return local_update(name, data, lr=lr, batch_size=batch_size, seed=seed)
