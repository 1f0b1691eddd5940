"""Datasets, loaded once per process, and their partitions among clients."""

from __future__ import annotations

from .dataset import Dataset
from .load import DATASETS, TEXTS, hash_dataset, load_dataset
from .partition import NATURAL, PARTITIONS, Partitioning, partition_dataset
from .statistics import partition_statistics

__all__ = [
    "DATASETS",
    "NATURAL",
    "PARTITIONS",
    "TEXTS",
    "Dataset",
    "Partitioning",
    "hash_dataset",
    "load_dataset",
    "partition_dataset",
    "partition_statistics",
]
