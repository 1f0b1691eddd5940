import dataclasses

import numpy as np
import pytest

from simulations.config import Settings, default_run_config
from simulations.data import (
    PARTITIONS,
    Partitioning,
    load_dataset,
    partition_dataset,
    partition_statistics,
)
from simulations.data.partition import (
    MIN_PARTITION_SIZE,
    load_partition,
    power_law_sizes,
    share_partitions,
)
from simulations.errors import SimulationError
from simulations.server.partition_log import list_partition_notes

NUM_CLIENTS = 20


def _partitioning(**changes: object) -> Partitioning:
    settings = Settings.from_run_config(default_run_config())
    return dataclasses.replace(settings.partitioning, **changes)


def _entropy(partitioning: Partitioning) -> float:
    parts = partition_dataset(partitioning, NUM_CLIENTS)
    labels = load_dataset("digits").train_y.numpy()
    return float(partition_statistics(parts, labels, 10)["label_entropy_bits_mean"])


def test_a_client_above_the_mean_size_gets_no_further_class() -> None:
    labels = load_dataset("digits").train_y.numpy()
    for part in partition_dataset(_partitioning(scheme="dirichlet-by-class"), 10):
        largest_class = np.bincount(labels[part]).max()
        assert len(part) - largest_class <= len(labels) / 10


@pytest.mark.parametrize("scheme", PARTITIONS)
def test_partitions_are_disjoint_and_reproducible(scheme: str) -> None:
    parts = partition_dataset(_partitioning(scheme=scheme), NUM_CLIENTS)
    assert len(parts) == NUM_CLIENTS
    together = np.concatenate(parts)
    assert len(np.unique(together)) == len(together)
    assert min(len(part) for part in parts) >= MIN_PARTITION_SIZE
    load_partition.cache_clear()
    again = partition_dataset(_partitioning(scheme=scheme), NUM_CLIENTS)
    assert all(map(np.array_equal, parts, again, strict=True))
    other = partition_dataset(_partitioning(scheme=scheme, seed=1), NUM_CLIENTS)
    assert not all(map(np.array_equal, parts, other, strict=True))


@pytest.mark.parametrize(
    "scheme", ["iid", "dirichlet", "pathological", "dirichlet-by-class"]
)
def test_partitions_cover_all_samples(scheme: str) -> None:
    parts = partition_dataset(_partitioning(scheme=scheme), NUM_CLIENTS)
    assert np.array_equal(np.sort(np.concatenate(parts)), np.arange(1437))


@pytest.mark.parametrize("scheme", ["iid", "dirichlet"])
def test_sizes_are_skewed(scheme: str) -> None:
    sizes = [
        len(part)
        for part in partition_dataset(_partitioning(scheme=scheme), NUM_CLIENTS)
    ]
    assert max(sizes) > 4 * np.median(sizes)


def test_equal_sizes_without_skew() -> None:
    sizes = [
        len(p) for p in partition_dataset(_partitioning(size_skew=0.0), NUM_CLIENTS)
    ]
    assert max(sizes) - min(sizes) <= 1


def test_label_skew_follows_the_settings() -> None:
    iid = _entropy(_partitioning(scheme="iid"))
    mild, strong = (
        _entropy(_partitioning(alpha=1.0)),
        _entropy(_partitioning(alpha=0.1)),
    )
    assert strong < mild - 0.5 < iid - 0.7
    assert _entropy(_partitioning(scheme="pathological")) <= 1.0


#: A partition's defining property, of the samples of each client (rows) and class.
#: With `iid`, a client's largest class has about 15% of its samples.
PROPERTIES = {
    "iid": lambda counts: (counts > 0).all() and counts.max() < 30,
    "dirichlet": lambda counts: np.median(counts.max(1) / counts.sum(1)) > 0.3,
    "dirichlet-by-class": lambda counts: np.median(counts.max(0) / 100) > 0.5,
    "pathological": lambda counts: ((counts > 0).sum(1) == 2).all(),
    "shards": lambda counts: set(counts.flat) <= {0, 50, 100} and 50 in counts,
}


@pytest.mark.parametrize("is_sorted", [True, False], ids=["sorted", "shuffled"])
@pytest.mark.parametrize("scheme", PARTITIONS)
def test_a_partition_has_its_defining_property(scheme, is_sorted, tmp_path) -> None:
    y = np.arange(1000) // 100
    if not is_sorted:
        y = np.random.default_rng(0).permutation(y)
    path = tmp_path / "data.npz"
    np.savez(path, x_train=y[:, None] / 9, y_train=y, x_test=[[0.0]], y_test=[0])
    how = Partitioning(str(path), 0, scheme, 0.1, 0.0, 2, seed=0)
    parts = partition_dataset(how, 10)
    counts = np.array([np.bincount(y[part], minlength=10) for part in parts])
    assert PROPERTIES[scheme](counts), counts
    # A client's first samples are held out, so they must not be of one class either.
    assert any((np.diff(y[part]) < 0).sum() > 5 for part in parts)


def test_power_law_sizes() -> None:
    sizes = power_law_sizes(10_000, 40, 1.0, np.random.default_rng(0))
    assert sizes.sum() == 10_000
    spare = np.sort(sizes)[::-1] - MIN_PARTITION_SIZE
    # Rank times size is constant for exponent 1, up to rounding.
    assert np.allclose(spare * np.arange(1, 41), spare[0], rtol=0.03)


def test_too_many_clients_are_rejected() -> None:
    with pytest.raises(SimulationError, match=r"1437 training samples.* 200 clients"):
        partition_dataset(_partitioning(), 200)


def test_unknown_partition_is_rejected() -> None:
    with pytest.raises(SimulationError, match="unknown partition 'slices'"):
        partition_dataset(_partitioning(scheme="slices"), NUM_CLIENTS)


def test_statistics_report_sizes_and_label_entropy() -> None:
    labels = np.array([0, 0, 1, 1, 1, 1])
    parts = (np.array([0, 2]), np.array([3, 4, 5, 1]))
    found = partition_statistics(parts, labels, 2)
    assert (found["size_min"], found["size_median"], found["size_max"]) == (2, 3, 4)
    assert found["label_counts"] == [[1, 1], [1, 3]]
    assert found["label_entropy_bits_mean"] == pytest.approx((1 + 0.8112781) / 2)


def _count_labels(num_clients, **changes):
    parts = partition_dataset(_partitioning(**changes), num_clients)
    labels = load_dataset("digits").train_y.numpy()
    return np.array(partition_statistics(parts, labels, 10)["label_counts"])


def test_pathological_divides_each_class_by_the_power_law():
    counts = _count_labels(20, scheme="pathological", classes_per_client=1)
    sizes = _count_labels(20, scheme="iid").sum(axis=1)
    for column in counts.T:
        spare, weights = column[column > 0] - MIN_PARTITION_SIZE, sizes[column > 0]
        assert len(spare) == 2
        assert spare == pytest.approx(spare.sum() * weights / weights.sum(), abs=1)


@pytest.mark.parametrize("alpha", [0.01, 0.001])
def test_a_tiny_alpha_gives_a_partition(alpha):
    for seed in range(5):
        counts = _count_labels(20, alpha=alpha, seed=seed)
        plain = _count_labels(20, scheme="iid", seed=seed)
        for axis in 0, 1:
            assert counts.sum(axis).tolist() == plain.sum(axis).tolist()
        assert np.median(counts.max(axis=1) / counts.sum(axis=1)) > 0.6


def test_shards_are_equal_and_the_rest_is_named():
    counts = _count_labels(20, scheme="shards")
    assert set(counts.sum(axis=1)) == {2 * (1437 // 40)}
    assert (counts > 0).sum(axis=1).max() <= 4  # a shard may span two classes
    assert list(list_partition_notes(Settings(partition="shards"), 20)) == [
        "Partition shards chooses its own sizes, so size-skew does not apply.",
        "Partition shards leaves 37 of 1,437 samples unused.",
    ]
    assert not list(list_partition_notes(Settings(), 20))


@pytest.mark.parametrize(("num_clients", "alpha"), [(100, 0.5), (20, 0.001)])
def test_an_impossible_draw_by_class_names_the_alternative(num_clients, alpha):
    with pytest.raises(SimulationError, match=r"^.*no draw.*--partition dirichlet\.$"):
        _count_labels(num_clients, scheme="dirichlet-by-class", alpha=alpha)


def test_an_unlucky_draw_by_class_is_repeated_and_announced():
    settings = Settings(partition="dirichlet-by-class", alpha=0.1, train_samples=400)
    parts, num_retries = load_partition(settings.partitioning, 16)
    assert num_retries > 0
    assert min(map(len, parts)) >= MIN_PARTITION_SIZE
    assert np.array_equal(np.sort(np.concatenate(parts)), np.arange(400))
    load_partition.cache_clear()
    with share_partitions([(settings.partitioning, 16)]):
        *_, note = list_partition_notes(settings, 16)
    assert f"took {num_retries + 1} attempts" in note
    assert all(
        map(
            np.array_equal,
            parts,
            partition_dataset(settings.partitioning, 16),
            strict=True,
        )
    )
