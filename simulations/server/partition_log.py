"""Describe how a run's data are divided, in the log and for partition.json."""

import logging
from collections.abc import Iterator
from typing import Any

import numpy as np

from ..config import Settings
from ..data import LOCAL, NATURAL, TEXTS, Dataset, load_unconverted, partition_dataset
from ..data import partition_statistics as statistics_of
from ..data.partition import (
    MIN_PARTITION_SIZE,
    WITH_OWN_SIZES,
    count_held_out,
    load_partition,
)

logger = logging.getLogger("flwr")


def list_partition_notes(settings: Settings, num_clients: int) -> Iterator[str]:
    """Name what a partition ignores or omits, and any repeated attempts."""
    name = settings.partition
    if name in WITH_OWN_SIZES:
        yield f"Partition {name} chooses its own sizes, so size-skew does not apply."
    data = load_unconverted(settings.dataset, settings.train_samples)
    parts, num_retries = load_partition(settings.partitioning, num_clients)
    if num_retries:
        yield (
            f"Partition {name} took {num_retries + 1} attempts, with seeds derived "
            f"from {settings.seed}, to give each client {MIN_PARTITION_SIZE} samples."
        )
    total = len(data.train_y)
    if unused := total - sum(map(len, parts)):
        yield f"Partition {name} leaves {unused:,} of {total:,} samples unused."
        if name == NATURAL and data.owners is not None:
            num_owners = len(data.owners.unique())
            yield f"Only the {num_clients} largest of {num_owners} owners are clients."


def describe_data(
    num_clients: int, settings: Settings, data: Dataset
) -> dict[str, Any]:
    """Log how the data are divided, and return the content of partition.json."""
    if settings.partition == LOCAL:
        logger.info("Partition local: %d clients, each with its own data", num_clients)
        statistics: dict[str, Any] = {"partition": LOCAL, "num_clients": num_clients}
    else:
        statistics = _partition_statistics(num_clients, settings, data)
    if settings.held_out:
        logger.info(
            "Each client holds out %g%% of its samples for evaluation, and never "
            "trains on them, even if no client evaluates",
            100 * settings.held_out,
        )
    else:
        logger.info("Clients train on all their samples, and none evaluates")
    statistics["held_out_fraction"] = settings.held_out
    if settings.dataset not in TEXTS:
        counts = data.test_y.bincount(minlength=data.num_classes)
        statistics["test_class_counts"] = counts.tolist()
    return statistics


def list_limited_classes(settings: Settings, statistics: dict[str, Any]) -> list[int]:
    """Return the classes that only limited clients hold, unless all are limited."""
    counts = np.array(statistics.get("label_counts", ()))
    num_limited = settings.count_limited(len(counts))
    if num_limited == len(counts) or settings.dataset in TEXTS:
        return []
    is_own = counts[:num_limited].any(axis=0) & ~counts[num_limited:].any(axis=0)
    return [int(label) for label in np.flatnonzero(is_own)]


def _partition_statistics(
    num_clients: int, settings: Settings, data: Dataset
) -> dict[str, Any]:
    parts = partition_dataset(settings.partitioning, num_clients)
    statistics = statistics_of(parts, data.train_y.numpy(), data.num_classes)
    logger.info(
        "Partition %s of %s: %d clients with %d to %d samples (median %.0f); mean "
        "label entropy per client %.2f bits, of %.2f bits overall",
        settings.partition,
        settings.dataset,
        statistics["num_clients"],
        statistics["size_min"],
        statistics["size_max"],
        statistics["size_median"],
        statistics["label_entropy_bits_mean"],
        statistics["label_entropy_bits_all"],
    )
    for note in list_partition_notes(settings, num_clients):
        logger.info("%s", note)
    num_held_out = sum(count_held_out(len(part), settings.held_out) for part in parts)
    return statistics | {"num_held_out": num_held_out}
