"""Each run gets its own partition, and each sample keeps its label and owner."""

from dataclasses import replace

import pytest
import torch

from simulations.config import Settings
from simulations.data import Dataset, Partitioning, partition

BASE = Settings(train_samples=200)
CHANGES = [
    {},
    {"dataset": "tests.support.small_task:load_images"},
    {"train_samples": 150},
    {"alpha": 5.0},
    {"size_skew": 0.0},
    {"seed": 1},
    {"partition": "iid"},
    {"partition": "iid", "seed": 1},
    {"partition": "pathological"},
    {"partition": "pathological", "classes_per_client": 3},
]


def read_partition(how: Partitioning, num_clients: int) -> tuple[tuple[int, ...], ...]:
    """Return the partition that a new process gets."""
    return tuple(
        map(tuple, partition.load_partition.__wrapped__(how, num_clients).parts)
    )


@pytest.mark.filterwarnings("ignore:Classes.*NOT be used")
def test_compared_runs_read_their_own_partitions(monkeypatch) -> None:
    runs = [(replace(BASE, **changes).partitioning, 4) for changes in CHANGES]
    runs.append((BASE.partitioning, 5))
    computed = [read_partition(*run) for run in runs]
    assert len(set(computed)) == len(runs)
    with partition.share_partitions(runs[1:]):
        assert read_partition(*runs[0]) == computed[0]  # which has no file
        monkeypatch.delattr(partition, "_compute_partition")
        assert [read_partition(*run) for run in runs[1:]] == computed[1:]


def test_a_subset_keeps_the_label_and_owner_of_each_sample() -> None:
    ids = torch.arange(1000)
    x, y = ids[:, None].float(), ids % 7
    subset = Dataset(x, y, x, y, 7, owners=ids // 100).limited(200)
    kept = subset.train_x[:, 0].long()
    assert len(kept.unique()) == 200
    assert torch.equal(subset.train_y, kept % 7)
    assert torch.equal(subset.owners, kept // 100)
    assert len(subset.owners.unique()) == 10
