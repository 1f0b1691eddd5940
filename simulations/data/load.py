"""The registry of datasets, and a cached loader."""

from __future__ import annotations

import functools
from collections.abc import Callable

from ..errors import choose
from ..sources import is_source
from .cifar import load_cifar
from .custom import load_custom_dataset
from .dataset import Dataset
from .digits import load_digits
from .fashion_mnist import load_fashion_mnist
from .libsvm import load_libsvm
from .plays import load_dialogues, load_shakespeare

#: Text datasets. Their models predict the next character, and are reported by loss.
TEXTS: dict[str, Callable[[], Dataset]] = {
    "shakespeare": load_shakespeare,
    "dialogues": load_dialogues,
}
DATASETS: dict[str, Callable[[], Dataset]] = {
    "digits": load_digits,
    "fashion-mnist": load_fashion_mnist,
    "cifar10": functools.partial(load_cifar, 10),
    "cifar100": functools.partial(load_cifar, 100),
    "cifar10-16": functools.partial(load_cifar, 10, side=16),
    "cifar100-16": functools.partial(load_cifar, 100, side=16),
    "mushrooms": functools.partial(
        load_libsvm, "mushrooms", num_features=112, frequent=(78, 81)
    ),
    "a9a": functools.partial(load_libsvm, "a9a", num_features=123, frequent=(76, 67)),
    "w8a": functools.partial(load_libsvm, "w8a", num_features=300, frequent=(117, 149)),
    "phishing": functools.partial(
        load_libsvm, "phishing", num_features=68, frequent=(59, 40)
    ),
    **TEXTS,
}


# A Ray actor serves many clients in sequence; the cache makes it load the data once.
@functools.cache
def load_dataset(name: str, train_samples: int = 0) -> Dataset:
    """Load a dataset by name or source; the result is cached per process.

    ``train_samples=0`` keeps all samples. The tensors are shared, so do not modify
    them.
    """
    if is_source(name):
        return load_custom_dataset(name).limited(train_samples)
    return choose(DATASETS, name, "dataset")().limited(train_samples)


@functools.cache
def hash_dataset(name: str, train_samples: int) -> str:
    """Return the hash of the data that `load_dataset` returns."""
    return load_dataset(name, train_samples).compute_hash()
