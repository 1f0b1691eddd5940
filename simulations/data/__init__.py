"""Datasets, loaded once per process, and their partitions among clients."""

from .dataset import Dataset
from .load import (
    DATASETS,
    TEXTS,
    hash_dataset,
    load_dataset,
    load_unconverted,
    prepare_datasets,
)
from .partition import LOCAL, NATURAL, PARTITIONS, Partitioning, partition_dataset
from .statistics import partition_statistics

__all__ = [
    "DATASETS",
    "LOCAL",
    "NATURAL",
    "PARTITIONS",
    "TEXTS",
    "Dataset",
    "Partitioning",
    "hash_dataset",
    "load_dataset",
    "load_unconverted",
    "partition_dataset",
    "partition_statistics",
    "prepare_datasets",
]
