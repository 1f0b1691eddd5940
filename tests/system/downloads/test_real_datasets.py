"""The real datasets in ``FL_LOWRANK_DATA`` are balanced and normalized."""

import os
from collections.abc import Iterator

import pytest

from simulations.data import load_dataset
from simulations.data.dataset import DATA_VARIABLE

needs_data = pytest.mark.skipif(
    not os.environ.get(DATA_VARIABLE), reason=f"{DATA_VARIABLE} names no data folder"
)


@pytest.fixture(autouse=True)
def _fresh_cache() -> Iterator[None]:
    load_dataset.cache_clear()
    yield
    load_dataset.cache_clear()


@needs_data
@pytest.mark.parametrize("num_classes", [10, 100])
def test_real_cifar_is_balanced_and_normalized(num_classes: int) -> None:
    data = load_dataset(f"cifar{num_classes}")
    assert data.train_x.shape == (50_000, 3, 32, 32)
    assert data.test_y.bincount().tolist() == [10_000 // num_classes] * num_classes
    assert data.train_x.mean(dim=(0, 2, 3)).abs().max() < 1e-3
    assert data.train_x.std(dim=(0, 2, 3)).tolist() == pytest.approx([1] * 3, abs=1e-3)


@needs_data
def test_real_fashion_mnist_is_balanced_and_normalized() -> None:
    data = load_dataset("fashion-mnist")
    assert data.train_x.shape == (60_000, 1, 28, 28)
    assert data.test_y.bincount().tolist() == [1000] * 10
    assert abs(float(data.train_x.mean())) < 1e-3
    assert float(data.train_x.std()) == pytest.approx(1, abs=1e-3)
