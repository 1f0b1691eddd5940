"""A loading function whose owners come from a partitioner of Flower Datasets."""

import pandas as pd
from datasets import Dataset
from flwr_datasets.partitioner import DirichletPartitioner


def to_pairs(table):
    """Return the features and the label of each row."""
    frame = table.to_pandas()
    features = frame.drop(columns="label").to_numpy("float32")
    return list(zip(features, frame["label"], strict=True))


def load():
    """Return the training set, the test set, and each training sample's owner."""
    table = Dataset.from_pandas(pd.read_csv("table.csv"))
    splits = table.train_test_split(0.2, seed=0)
    partitioner = DirichletPartitioner(8, partition_by="label", alpha=0.5)
    partitioner.dataset = splits["train"]
    train, owners = [], []
    for owner in range(partitioner.num_partitions):
        pairs = to_pairs(partitioner.load_partition(owner))
        train += pairs
        owners += [owner] * len(pairs)
    return train, to_pairs(splits["test"]), owners
