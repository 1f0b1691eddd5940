"""Wrappers, samplers and rows are read whole and with the right classes, or refused."""

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Sampler, TensorDataset

from simulations.data import load_dataset
from simulations.data.custom.class_names import read_class_names
from simulations.data.custom.pytorch import read_datasets
from simulations.data.custom.raw import Role
from simulations.data.custom.rows import iterate_pairs, unwrap_loader
from simulations.errors import SimulationError

INNER = TensorDataset(torch.zeros(300, 2), (torch.arange(300) == 7).long())
INNER.class_to_idx = {"ant": 0, "bee": 1}


class Wrapper(Dataset):
    def __init__(self, rows, labels):
        self.images, self.rows, self.labels = INNER, rows, labels

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        x, y = self.images[self.rows[index]]
        return x, self.labels[y]


class Forwarding(Wrapper):
    def __getattr__(self, name):
        return getattr(self.images, name)


class Bypassing(Wrapper):
    def __getitem__(self, index):
        x, y = (tensor[self.rows[index]] for tensor in self.images.tensors)
        return x, self.labels[y]


@pytest.mark.parametrize("kind", [Wrapper, Forwarding])
@pytest.mark.parametrize("rows", [range(300), range(299, -1, -1), [7, 1]])
@pytest.mark.parametrize("labels", [[0, 1], [1, 0], [0, 2], "xy"])
def test_only_unchanged_labels_have_the_inner_names(kind, rows, labels):
    wrapper = kind(rows, labels)
    names = read_class_names({"training set": DataLoader(wrapper)})
    assert names == ({0: "ant", 1: "bee"} if labels == [0, 1] else {})
    assert wrapper.images is INNER


def test_a_doubtful_wrapper_is_refused_with_a_remedy_that_works():
    assert read_class_names({"test set": Bypassing(range(300), [0, 1])})[1] == "bee"
    wrapper = Bypassing([7, 1], [1, 0])
    with pytest.raises(SimulationError, match=r"cannot tell.*its own class_to_idx"):
        read_class_names({"test set": wrapper})
    wrapper.class_to_idx = {"bee": 0, "ant": 1}
    assert read_class_names({"test set": wrapper}) == {0: "bee", 1: "ant"}
    wrapper.labels, wrapper.class_to_idx = [0, 1], INNER.class_to_idx
    assert read_class_names({"test set": wrapper}) == {0: "ant", 1: "bee"}


def test_a_doubtful_wrapper_is_read_unless_the_names_matter():
    wrapper = Bypassing([7, 1], [1, 0])
    train, *_, names = read_datasets((wrapper, wrapper), Role.PARTITIONED, [])
    assert (train.labels.tolist(), names) == ([0, 1], {})
    shifted = TensorDataset(*INNER[:2])
    shifted.class_to_idx = {"bee": 0}
    for test, role in (shifted, Role.PARTITIONED), (wrapper, Role.SITE):
        with pytest.raises(SimulationError, match="cannot tell"):
            read_datasets((wrapper, test), role, [])


def test_a_sampler_with_replacement_gives_all_samples():
    rng = np.random.default_rng(0)

    class Drawing(Sampler):
        def __iter__(self):
            return iter(rng.integers(300, size=300))

    assert len(unwrap_loader("set", DataLoader(INNER, sampler=Drawing()), [])) == 300


def test_an_index_beside_text_is_no_sample():
    with pytest.raises(SimulationError, match="only text and the number 'idx'"):
        list(iterate_pairs("set", [{"idx": 0, "sentence": "dull", "label": 1}]))


def test_a_single_set_is_split_within_each_class(tmp_path):
    y = np.arange(200) % 20
    np.savez(tmp_path / "d.npz", x=np.ones((200, 2)), y=y)
    assert load_dataset(str(tmp_path / "d.npz")).test_y.bincount().tolist() == [2] * 20
