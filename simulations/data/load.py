"""The registry of datasets, and a cached loader."""

import functools
from collections.abc import Callable, Iterable

from ..errors import choose
from ..settings.sources import is_source
from .cifar import load_cifar
from .custom import CONVERTED, CustomDataset, Role, load_custom_dataset
from .dataset import Dataset
from .digits import load_digits
from .fashion_mnist import load_fashion_mnist, load_mnist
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
    "mnist": load_mnist,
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
    them. The samples of a source are converted.
    """
    if not is_source(name):
        return choose(DATASETS, name, "dataset")().limited(train_samples)
    whole = load_custom_dataset(name, Role.PARTITIONED)
    data = whole.limited(train_samples)
    return Dataset(
        data.to_form(data.train_x, CONVERTED),
        data.train_y,
        data.to_form(data.test_x, CONVERTED),
        data.test_y,
        data.num_classes,
        data.owners,
        whole.describe(CONVERTED),
    )


def prepare_datasets(names: Iterable[str]) -> None:
    """Find or download built-in datasets and check them, so that no later run fails.

    The samples are not kept, because a run may need only a few of them.
    """
    for name in dict.fromkeys(names):
        if not is_source(name):
            choose(DATASETS, name, "dataset")()


def load_unconverted(
    name: str, train_samples: int, role: Role = Role.PARTITIONED
) -> Dataset:
    """Load a dataset like `load_dataset`, but leave the user's samples as they are."""
    if not is_source(name):
        return load_dataset(name, train_samples)
    return _limit(load_custom_dataset(name, role), train_samples)


@functools.cache
def _limit(data: CustomDataset, train_samples: int) -> Dataset:
    return data.limited(train_samples)


@functools.cache
def hash_dataset(name: str, train_samples: int) -> str:
    """Return the hash of a dataset, which is the same for both forms."""
    return load_unconverted(name, train_samples).compute_hash()
