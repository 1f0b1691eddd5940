"""Partition a dataset: label skew from flwr-datasets, and power-law client sizes.

Client sizes are proportional to rank ** -size_skew (Zipf), in random order, and at
least `MIN_PARTITION_SIZE`. The Dirichlet partition fills clients of these sizes. The
pathological partition divides each class among its clients in proportion to them.

The natural partition follows the dataset: each client has the samples of one owner.
"""

import functools
import hashlib
import os
import tempfile
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from ..errors import SimulationError, choose
from ..settings.environment import set_variable
from .load import TEXTS, load_unconverted

if TYPE_CHECKING:
    from datasets import Dataset as Table
    from flwr_datasets.partitioner import Partitioner

type Indices = NDArray[np.int64]
MIN_PARTITION_SIZE = 10
#: Default fraction of a client's samples that is held out for its evaluation.
HELD_OUT_FRACTION = 0.1
#: `DirichletPartitioner` gives up after 11 draws, and is retried with other seeds.
_MAX_RETRIES = 30
#: Names the folder of `share_partitions`.
_FOLDER_VARIABLE = "FL_LOWRANK_PARTITIONS"


@dataclass(frozen=True)
class Partitioning:
    """The settings of a partition; hashable, so that the result can be cached."""

    dataset: str
    train_samples: int
    scheme: str
    alpha: float
    size_skew: float
    classes_per_client: int
    seed: int


class Partition(NamedTuple):
    """Each client's sample indices, and how often the partitioner had given up."""

    parts: tuple[Indices, ...]
    num_retries: int = 0


def _iid(how: Partitioning, sizes: Indices) -> Partitioner:
    from flwr_datasets.partitioner import SizePartitioner

    return SizePartitioner(partition_sizes=sizes.tolist())


def _dirichlet(how: Partitioning, sizes: Indices) -> Partitioner:
    from flwr_datasets.partitioner import InnerDirichletPartitioner

    return InnerDirichletPartitioner(
        partition_sizes=sizes.tolist(),
        partition_by="label",
        alpha=how.alpha,
        seed=how.seed,
    )


def _pathological(how: Partitioning, sizes: Indices) -> Partitioner:
    from flwr_datasets.partitioner import PathologicalPartitioner

    return PathologicalPartitioner(
        num_partitions=len(sizes),
        partition_by="label",
        num_classes_per_partition=how.classes_per_client,
        class_assignment_mode="first-deterministic",
        seed=how.seed,
    )


def _dirichlet_by_class(how: Partitioning, sizes: Indices) -> Partitioner:
    from flwr_datasets.partitioner import DirichletPartitioner

    return DirichletPartitioner(
        num_partitions=len(sizes),
        partition_by="label",
        alpha=how.alpha,
        min_partition_size=MIN_PARTITION_SIZE,
        self_balancing=True,
        seed=how.seed,
    )


def _shards(how: Partitioning, sizes: Indices) -> Partitioner:
    from flwr_datasets.partitioner import ShardPartitioner

    return ShardPartitioner(
        num_partitions=len(sizes),
        partition_by="label",
        num_shards_per_partition=how.classes_per_client,
        seed=how.seed,
    )


PARTITIONS: dict[str, Callable[[Partitioning, Indices], Partitioner]] = {
    "iid": _iid,
    "dirichlet": _dirichlet,
    "pathological": _pathological,
    "dirichlet-by-class": _dirichlet_by_class,
    "shards": _shards,
}
#: The partitioners that choose the clients' sizes themselves, and ignore `size_skew`.
WITH_OWN_SIZES = ("dirichlet-by-class", "shards")
#: The first half of the clients has the first half of the classes, in equal parts.
HALVES = "halves"
#: The partition with one client per owner in the dataset.
NATURAL = "natural"
#: No partitioning: each node of a deployment has a training set of its own.
LOCAL = "local"
#: The settings on which each partition depends.
PARTITION_SETTINGS = {
    "iid": ("size-skew",),
    "dirichlet": ("alpha", "size-skew"),
    "pathological": ("classes-per-client", "size-skew"),
    "dirichlet-by-class": ("alpha",),
    "shards": ("classes-per-client",),
}


def list_partitions_using(key: str) -> tuple[str, ...]:
    """Return the partitions that depend on a setting."""
    return tuple(name for name, keys in PARTITION_SETTINGS.items() if key in keys)


def partition_dataset(how: Partitioning, num_clients: int) -> tuple[Indices, ...]:
    """Split a dataset's training samples among the clients.

    Returns each client's sample indices, disjoint and in random order.
    """
    return load_partition(how, num_clients).parts


@functools.cache
def load_partition(how: Partitioning, num_clients: int) -> Partition:
    """Read the partition that `share_partitions` has stored, or else compute it."""
    if folder := os.environ.get(_FOLDER_VARIABLE):
        path = _locate(Path(folder), how, num_clients)
        with suppress(FileNotFoundError), np.load(path) as stored:
            parts = np.split(stored["indices"], stored["ends"][:-1])
            return Partition(tuple(parts), int(stored["retries"]))
    return _compute_partition(how, num_clients)


@contextmanager
def share_partitions(wanted: Iterable[tuple[Partitioning, int]]) -> Iterator[None]:
    """Compute partitions once, for all processes that this one starts meanwhile.

    That saves each of them the import of flwr-datasets, which takes seconds. A process
    on another machine finds no file, and computes the same partition itself.
    """
    with tempfile.TemporaryDirectory(prefix="flr-partitions-") as folder:
        for how, num_clients in dict.fromkeys(wanted):
            parts, retries = _compute_partition(how, num_clients)
            ends = np.cumsum([len(part) for part in parts])
            path = _locate(Path(folder), how, num_clients)
            np.savez(path, indices=np.concatenate(parts), ends=ends, retries=retries)
        with set_variable(_FOLDER_VARIABLE, folder):
            yield


def _locate(folder: Path, how: Partitioning, num_clients: int) -> Path:
    name = hashlib.sha256(repr((how, num_clients)).encode()).hexdigest()
    return folder / f"{name}.npz"


def _compute_partition(how: Partitioning, num_clients: int) -> Partition:
    data = load_unconverted(how.dataset, how.train_samples)
    rng = np.random.default_rng((how.seed, num_clients))
    if how.scheme == NATURAL:
        return Partition(_by_owner(how.dataset, data.owners, num_clients, rng))
    # The labels of a text are characters, so the owners serve as labels here.
    classes = data.owners if how.dataset in TEXTS else data.train_y
    assert classes is not None
    # The Dirichlet partitioner fails if a class between others has no training sample.
    _, labels = np.unique(classes.numpy(), return_inverse=True)
    if how.scheme == HALVES:
        return Partition(_split_halves(labels, num_clients, rng))
    make = choose(PARTITIONS, how.scheme, "partition")
    sizes = power_law_sizes(len(labels), num_clients, how.size_skew, rng)
    # Partitioners split a dataset in its stored order, so shuffle it first.
    order = rng.permutation(len(labels))
    partitioners = [make(replace(how, seed=seed), sizes) for seed in _list_seeds(how)]
    try:
        parts, num_retries = _apply_first_working(partitioners, labels[order], order)
    except (ValueError, ArithmeticError) as error:
        if how.scheme != "dirichlet":
            raise SimulationError(_explain_failure(how, num_clients, error)) from error
        # With a tiny alpha, all classes that are left may have probability zero.
        parts, num_retries = _draw_dirichlet(labels, sizes, how.alpha, rng), 0
    if how.scheme == "pathological" and how.size_skew:
        parts = _divide_classes(parts, labels, sizes, rng)
    smallest = min(len(part) for part in parts)
    if smallest < MIN_PARTITION_SIZE:
        raise SimulationError(
            f"partition {how.scheme!r}: a client would hold {smallest} samples, fewer "
            f"than {MIN_PARTITION_SIZE}: use fewer clients or more train-samples."
        )
    return Partition(tuple(parts), num_retries)


def _split_halves(
    labels: Indices, num_clients: int, rng: np.random.Generator
) -> tuple[Indices, ...]:
    """Divide each half of the classes at random among one half of the clients."""
    is_first = labels <= labels.max() // 2
    halves = (is_first, (num_clients + 1) // 2), (~is_first, num_clients // 2)
    if any(not 0 < count * MIN_PARTITION_SIZE <= mask.sum() for mask, count in halves):
        raise SimulationError(
            f"partition {HALVES!r}: expected at least 2 clients with "
            f"{MIN_PARTITION_SIZE} samples each, found {num_clients} for halves of "
            f"{is_first.sum()} and {(~is_first).sum()} samples: change the number of "
            "clients, or use more train-samples."
        )
    return tuple(
        part
        for mask, count in halves
        for part in np.array_split(rng.permutation(np.flatnonzero(mask)), count)
    )


def _list_seeds(how: Partitioning) -> list[int]:
    """Return the seed of each attempt; the first is that of the run."""
    seeds = [how.seed]
    if how.scheme == "dirichlet-by-class":
        for attempt in range(1, _MAX_RETRIES + 1):
            entropy = np.random.SeedSequence((how.seed, attempt))
            seeds.append(int(entropy.generate_state(1)[0]))
    return seeds


def _explain_failure(how: Partitioning, num_clients: int, error: Exception) -> str:
    if how.scheme == "dirichlet-by-class":
        return (
            f"partition {how.scheme!r}: with alpha {how.alpha:g}, no draw gave each of "
            f"{num_clients} clients {MIN_PARTITION_SIZE} samples: use fewer clients, a "
            "larger alpha, or --partition dirichlet."
        )
    return (
        f"partition {how.scheme!r}: flwr-datasets failed ({error}): use fewer clients, "
        "or lower classes-per-client."
    )


def _draw_dirichlet(
    labels: Indices, sizes: Indices, alpha: float, rng: np.random.Generator
) -> list[Indices]:
    """Fill clients like `InnerDirichletPartitioner`, but from log-probabilities.

    Unlike the probabilities, their logarithms do not underflow for a tiny alpha.
    """
    classes = range(labels.max() + 1)
    pools = [rng.permutation(np.flatnonzero(labels == c)).tolist() for c in classes]
    shape = len(sizes), len(pools)
    # Gamma(alpha) is distributed like Gamma(alpha + 1) * Uniform ** (1 / alpha).
    logs = np.log(rng.gamma(alpha + 1, size=shape)) - rng.exponential(1 / alpha, shape)
    parts: list[list[int]] = [[] for _ in sizes]
    for size in range(sizes.max()):
        for client in rng.permutation(np.flatnonzero(sizes > size)):
            label = np.argmax(logs[client] + rng.gumbel(size=len(pools)))
            parts[client].append(pools[label].pop())
            if not pools[label]:
                logs[:, label] = -np.inf
    return [rng.permutation(part) for part in parts]


def _divide_classes(
    parts: list[Indices], labels: Indices, sizes: Indices, rng: np.random.Generator
) -> list[Indices]:
    """Divide each class among the clients that have it, in proportion to `sizes`."""
    pieces = [[part[:MIN_PARTITION_SIZE]] for part in parts]
    rest = np.concatenate([part[MIN_PARTITION_SIZE:] for part in parts])
    classes = [set(labels[part]) for part in parts]
    for label in np.unique(labels[rest]):
        clients = [i for i, own in enumerate(classes) if label in own]
        pool = rest[labels[rest] == label]
        ends = np.cumsum(sizes[clients]) * len(pool) // sizes[clients].sum()
        for client, piece in zip(clients, np.split(pool, ends[:-1]), strict=True):
            pieces[client].append(piece)
    return [rng.permutation(np.concatenate(own)) for own in pieces]


def count_held_out(num_samples: int, fraction: float = HELD_OUT_FRACTION) -> int:
    """Return how many of a client's samples it never trains on."""
    return max(1, int(num_samples * fraction)) if fraction else 0


def count_usable_owners(owners: Tensor) -> int:
    """Return the number of owners that have enough samples to be a client."""
    return int((owners.bincount() >= MIN_PARTITION_SIZE).sum())


def _by_owner(
    name: str, owners: Tensor | None, num_clients: int, rng: np.random.Generator
) -> tuple[Indices, ...]:
    """Assign each client the samples of one owner, largest owners first."""
    if owners is None:
        raise SimulationError(
            f"partition {NATURAL!r}: {name} has no owner IDs for its samples: choose "
            f"one of {', '.join(PARTITIONS)}, or name a function that returns the "
            "owners as its third value."
        )
    counts = np.bincount(owners.numpy())
    enough = count_usable_owners(owners)
    if num_clients > enough:
        raise SimulationError(
            f"partition {NATURAL!r}: {enough} owners in {name} have at least "
            f"{MIN_PARTITION_SIZE} samples, too few for {num_clients} clients."
        )
    largest = np.argsort(-counts, kind="stable")[:num_clients]
    return tuple(
        rng.permutation(np.flatnonzero(owners.numpy() == owner)) for owner in largest
    )


def power_law_sizes(
    num_samples: int, num_clients: int, skew: float, rng: np.random.Generator
) -> Indices:
    """Return client sizes proportional to rank ** -skew, in random order.

    The sizes are at least `MIN_PARTITION_SIZE`, and equal if the skew is 0.
    """
    spare = num_samples - num_clients * MIN_PARTITION_SIZE
    if num_clients < 1 or spare < 0:
        raise SimulationError(
            f"partition: {num_samples} training samples are too few for {num_clients} "
            f"clients with at least {MIN_PARTITION_SIZE} each: use fewer clients or "
            "more train-samples."
        )
    weights = np.arange(1, num_clients + 1, dtype=np.float64) ** -skew
    # Round the cumulative sums, so that the sizes add up exactly.
    ends = np.rint(np.cumsum(weights) / weights.sum() * spare).astype(np.int64)
    sizes = np.diff(ends, prepend=0) + MIN_PARTITION_SIZE
    shuffled: Indices = rng.permutation(sizes)
    return shuffled


def _apply_first_working(
    partitioners: list[Partitioner], labels: Indices, indices: Indices
) -> tuple[list[Indices], int]:
    """Return the parts of the first partitioner that succeeds, and its position."""
    # Imported here, because datasets and flwr_datasets take seconds to import.
    from datasets import Dataset as Table

    table = Table.from_dict({"label": labels, "index": indices})
    *others, last = partitioners
    if others:  # with datasets 4, each attempt would read the labels row by row
        table = table.with_format("arrow")
    for position, partitioner in enumerate(others):
        with suppress(ValueError, ArithmeticError):
            return _apply(partitioner, table), position
    return _apply(last, table), len(others)


def _apply(partitioner: Partitioner, table: Table) -> list[Indices]:
    partitioner.dataset = table
    # Partitioners warn of repeated draws and unused classes, which we report ourselves.
    with warnings.catch_warnings(action="ignore"):
        # [:] reads a column at once; datasets 4 would otherwise read row by row.
        return [
            np.array(partitioner.load_partition(i)[:]["index"], dtype=np.int64)
            for i in range(partitioner.num_partitions)
        ]
