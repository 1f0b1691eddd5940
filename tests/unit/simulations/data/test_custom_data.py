"""The user's own data are converted as the manual says, or rejected with the cause."""

import sys
from types import SimpleNamespace
from zipfile import ZipFile

import numpy as np
import pytest
import torch

from simulations.config import Settings
from simulations.data import hash_dataset, load_dataset, partition_dataset
from simulations.data.custom import load_custom_dataset, share_datasets
from simulations.errors import SimulationError
from simulations.runner.arguments import read_arguments
from simulations.settings.sources import find_file, share_start_folder

PIXELS = np.random.default_rng(0).integers(0, 256, (60, 3, 6, 8), dtype=np.uint8)
SCALED = PIXELS.astype(np.float32) / 255
LABELS = np.arange(60) % 3
NAMES = np.array(["cat", "dog", "émeu"])
HEADER = """
import random
import numpy as np
import torch
from torch.utils.data import *
x, y = torch.arange(480.0).view(120, 4), torch.arange(120) % 3
pairs = TensorDataset(x, y)
class Stream(IterableDataset):
    def __iter__(self): return zip(x, y)
class Cycle(Dataset):
    def __init__(self, length, **attributes):
        vars(self).update(attributes, length=length)
    def __len__(self): return self.length
    def __getitem__(self, i): return pairs[i % 120]
"""


@pytest.fixture(autouse=True)
def _restore_import_path(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))


def write_npz(folder, x=PIXELS, y=LABELS, **changes):
    arrays = {"x_train": x, "y_train": y, "x_test": x[1:3], "y_test": y[1:3]} | changes
    np.savez(folder / "a.npz", **{k: v for k, v in arrays.items() if v is not None})
    return str(folder / "a.npz")


def write_function(folder, returned):
    (folder / "own_data.py").write_text(f"{HEADER}def load(): return {returned}")
    return f"{folder / 'own_data.py'}:load"


@pytest.mark.parametrize(
    ("saved", "expected", "note"),
    [
        (PIXELS, SCALED, "divided by 255"),
        (PIXELS.transpose(0, 2, 3, 1), SCALED, "from last to first"),
        (PIXELS[:, 0], SCALED[:, :1], "channel axis added"),
        (SCALED[:, 0, :4, :4, None], SCALED[:, :1, :4, :4], "from last to first"),
        (np.asfortranarray(SCALED, ">f8"), SCALED, "without scaling"),
        (PIXELS.reshape(60, -1), SCALED.reshape(60, -1), "divided by 255"),
        (PIXELS[:, 0, 0] % 2, PIXELS[:, 0, 0] % 2, "without scaling"),
        (PIXELS % 2, PIXELS % 2, "without scaling"),
        (PIXELS.astype(np.uint16), PIXELS, "without scaling"),
        (SCALED[..., :3], SCALED[..., :3], "shape (3, 6, 3)"),
        (np.ones((60, 5, 6, 7)), np.ones((60, 5, 6, 7)), "shape (5, 6, 7)"),
        (np.ones((60, 5, 5, 5)), np.ones((60, 1, 5, 5, 5)), "channel axis added"),
    ],
)
def test_samples_become_float32_with_channels_first(saved, expected, note, tmp_path):
    data = load_dataset(write_npz(tmp_path, saved))
    expected = torch.tensor(expected, dtype=torch.float32)
    torch.testing.assert_close((data.train_x, data.test_x), (expected, expected[1:3]))
    assert data.train_x.stride() == torch.empty(expected.shape).stride()
    assert note in data.description


@pytest.mark.parametrize(
    "saved",
    [
        LABELS[:, None].astype(np.uint8),
        np.eye(3)[LABELS],
        NAMES[LABELS],
        np.char.encode(NAMES, "utf-8")[LABELS, None],
        np.array([-1.0, 7.0, 1e12])[LABELS],
    ],
)
def test_both_sets_get_the_same_class_numbers(saved, tmp_path):
    data = load_dataset(write_npz(tmp_path, y=saved))
    assert data.train_y.tolist() == LABELS.tolist()
    assert (data.test_y.tolist(), data.num_classes) == ([1, 2], 3)


def test_the_keys_of_medmnist_are_read(tmp_path):
    arrays = {f"{part}_images": PIXELS for part in ("train", "val", "test")}
    arrays |= {f"{part}_labels": LABELS[:, None] for part in ("train", "val", "test")}
    np.savez_compressed(tmp_path / "med.npz", **arrays)
    assert load_dataset(str(tmp_path / "med.npz")).description == (
        "60 training and 60 test samples of shape (3, 6, 8) in 3 classes "
        "('0', '1', '2'); "
        "uint8 divided by 255; values from 0 to 1; labels read from a column; "
        "ignored val_images, val_labels"
    )


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"y_test": None}, "missing y_test"),
        ({"x_train": None, "train_x": PIXELS, "train_data": PIXELS}, "ambiguous"),
        ({"x_train": None, "y_train": None}, "training samples .* found x_test"),
        ({"x": np.where(LABELS == 2, np.nan, 0)}, "NaN .* 20 .* first at index 2"),
        ({"x": np.full(60, 1e300)}, "infinity"),
        ({"x": NAMES[LABELS]}, "real numbers"),
        ({"x_test": PIXELS[:0]}, "found none"),
        ({"x_test": SCALED[:2]}, "uint8 .* found float32"),
        ({"y": LABELS[:59]}, "unequal lengths"),
        ({"y": np.where(LABELS, 1, np.nan)}, "labels .* NaN"),
        ({"y": LABELS / 2}, "regression"),
        ({"y": 1 - np.eye(3)[LABELS]}, "multi-label"),
        ({"y": np.eye(3)[LABELS], "y_test": np.eye(2)}, "one width"),
        ({"y": LABELS * 0}, "two classes"),
        ({"y_test": NAMES[:2]}, "label both in the same way"),
        ({"y": LABELS.astype(object)}, "y_train holds pickled"),
    ],
)
def test_an_unusable_file_is_rejected(changes, cause, tmp_path):
    with pytest.raises(SimulationError, match=rf"a\.npz: .*{cause}"):
        load_dataset(write_npz(tmp_path, **changes))


def test_an_array_beyond_the_ram_is_rejected_by_its_header(tmp_path):
    path = write_npz(tmp_path, x_train=None)
    header = {"descr": "|u1", "fortran_order": False, "shape": (10**12, 28, 28)}
    with ZipFile(path, "a") as archive, archive.open("x_train.npy", "w") as member:
        np.lib.format.write_array_header_1_0(member, header)
    with pytest.raises(SimulationError, match="GB of RAM"):
        load_dataset(path)


@pytest.mark.parametrize(
    ("dataset", "shape"),
    [
        ("Stream()", (4,)),
        ("Cycle(120)", (4,)),
        ("DataLoader(pairs, 50, shuffle=True, drop_last=True)", (4,)),
        ("DataLoader(pairs, sampler=WeightedRandomSampler(y + 1, 120))", (4,)),
        ("DataLoader(Stream(), 7)", (4,)),
        ("[{'file': 'a', 'Label': 'abc'[b], 'img': a} for a, b in pairs]", (4,)),
        ("[{'digit': b, 'img': a} for a, b in pairs]", (4,)),
        ("list(zip(x.numpy(), 'abc' * 40))", (4,)),
        ("TensorDataset(torch.ones(120, 13, 8, 8), torch.eye(3)[y])", (13, 8, 8)),
        ("TensorDataset(torch.ones(120, 8, 8, 3).byte(), y)", (3, 8, 8)),
    ],
)
def test_each_kind_of_dataset_is_read(dataset, shape, tmp_path):
    data = load_dataset(write_function(tmp_path, f"{dataset}, {dataset}"))
    assert (data.sample_shape, data.train_y.tolist()) == (shape, [0, 1, 2] * 40)
    assert "augmentation is not repeated" in data.description


@pytest.mark.parametrize(
    ("returned", "cause"),
    [
        ("pairs", "expected the function to return"),
        ("(x, y), (x, y)", "to be a pair"),
        ("DataLoader(pairs, collate_fn=list), pairs", "its own collate_fn"),
        ("DataLoader(pairs, None), pairs", "batch_size=None"),
        ("{'train': pairs, 'dev': pairs}", "keys 'train', 'dev'"),
        ("[{'ids': x, 'mask': x, 'label': 0}], pairs", "keys 'ids', 'mask', 'label'"),
        ("[{'x': x, 'fine_label': 1, 'coarse_label': 0}], pairs", "ambiguous"),
        ("pairs, pairs, pairs", "owner .* without a validation set"),
        ("pairs, pairs, DataLoader(pairs)", "owner .* without a validation set"),
        ("__import__('pandas').DataFrame(x.numpy()), pairs", "DataFrame.*#a-table"),
        ("[(np.array([0.5, True], object), 0)], pairs", "dtype object"),
        ("[((x[0], x[0, :2]), 0)], pairs", "one tensor.* tuple of length 2"),
        (
            "[Subset(Cycle(9, class_to_idx={'b': i}), [0]) for i in (1, 0)]",
            "same class folders",
        ),
        (
            "ConcatDataset(Cycle(9, class_to_idx={c: 0}) for c in 'ab'), pairs",
            "same class folders",
        ),
        ("[(x[0], 0), (x[1, :2], 1)], pairs", r"shape \(2,\) at index 1"),
        ("[(x[0], 'a'), (x[1], np.nan)], pairs", "nan at index 1"),
        ("pairs, pairs, [1, 2]", "an owner for each of 120"),
        ("Cycle(10**15), pairs", "GB of RAM"),
        ("[Cycle(9, class_to_idx={'b': i}) for i in (1, 0)]", "same class folders"),
        ("1 / 0", r"ZeroDivisionError.*\(own_data.py, line 15\)"),
    ],
)
def test_an_unusable_function_is_rejected(returned, cause, tmp_path):
    with pytest.raises(SimulationError, match=cause):
        load_dataset(write_function(tmp_path, returned))


@pytest.mark.parametrize(
    "options",
    [
        "2, sampler=SubsetRandomSampler([7, 2, 9]), drop_last=True",
        "sampler=[7, 2, 9]",
        "batch_sampler=[[7, 2], [9, 7]]",
    ],
)
def test_a_sampler_selects_the_samples(options, tmp_path):
    returned = f"dict(validation=DataLoader(pairs, {options}), train=pairs)"
    data = load_dataset(write_function(tmp_path, returned))
    assert data.test_x[:, 0].tolist() == [28, 8, 36]
    assert "validation serves as the test set" in data.description


def test_a_first_sample_of_integers_truncates_no_other(tmp_path):
    source = write_function(tmp_path, "[[([1, 2], 0), ([0.5, 3], 1)]] * 2")
    assert load_dataset(source).train_x.tolist() == [[1, 2], [0.5, 3]]


@pytest.mark.parametrize(
    "keys",
    [
        "train_x train_y test_x test_y",
        "trainX trainY testX testY",
        "features_train targets_train features_val targets_val",
        "data labels test_data test_labels",
    ],
)
def test_usual_keys_are_read(keys, tmp_path):
    arrays = PIXELS, LABELS, PIXELS[1:3], LABELS[1:3]
    np.savez(tmp_path / "a.npz", **dict(zip(keys.split(), arrays, strict=True)))
    data = load_dataset(str(tmp_path / "a.npz"))
    assert (len(data.train_y), data.test_y.tolist()) == (60, [1, 2])


def test_a_single_set_is_split_by_class(tmp_path):
    for name in "ab":
        np.savez(
            tmp_path / name, X=np.arange(63), y=np.repeat(range(4), [50, 10, 2, 1])
        )
    data, again = (load_dataset(str(tmp_path / f"{name}.npz")) for name in "ab")
    assert data.train_y.bincount().tolist() == [40, 8, 1, 1]
    assert sorted(torch.cat([data.train_x, data.test_x])[:, 0]) == list(range(63))
    assert torch.equal(data.test_x, again.test_x)
    assert "split 80 to 20" in data.description


def test_float32_samples_are_counted_once(tmp_path, monkeypatch):
    memory = SimpleNamespace(available=1.2 * SCALED.nbytes)
    monkeypatch.setattr("psutil.virtual_memory", lambda: memory)
    assert len(load_dataset(write_npz(tmp_path, SCALED)).train_x) == 60


def test_the_hash_is_that_of_all_converted_samples(tmp_path):
    source = write_npz(tmp_path, np.tile(PIXELS.transpose(0, 2, 3, 1), (1, 15, 15, 1)))
    assert hash_dataset(source, 0) == load_dataset(source).compute_hash()


def test_another_format_gets_the_recipe():
    with pytest.raises(SimulationError, match=r"table\.csv.*loading function"):
        Settings(dataset="table.xlsx")


def test_the_description_names_the_first_classes(tmp_path):
    source = write_npz(tmp_path, y=np.array(list("abcdefghijkl") * 5))
    listed = "12 classes ('a', 'b', 'c', 'd', 'e', 'f', 'g', 'h', 'i', 'j', ...); "
    assert listed in load_dataset(source).description


@pytest.mark.parametrize(("last", "num_warnings"), [(255, 1), (254, 0)])
def test_blank_samples_get_a_warning(last, num_warnings, tmp_path):
    white = np.full_like(PIXELS, 255)
    white[-1, -1, -1, -1] = last
    warnings = load_custom_dataset(write_npz(tmp_path, white)).warnings
    assert len(warnings) == num_warnings
    assert all("same value, 255" in x and "16-bit" in x for x in warnings)


def test_only_the_natural_partition_follows_the_owners(tmp_path):
    source = write_function(tmp_path, "pairs, pairs, list('abcd' * 29 + 'eeee')")
    (run,) = read_arguments(["--dataset", source, "--partition", "natural"]).runs
    parts = partition_dataset(run.settings.partitioning, run.num_clients)
    assert [set(part % 4) for part in parts] == [{0}, {1}, {2}, {3}]
    by_label = Settings(dataset=source, partition="pathological", classes_per_client=1)
    parts = partition_dataset(by_label.partitioning, 3)
    assert [set(part % 3) for part in parts] == [{0}, {1}, {2}]


def test_a_class_may_have_no_training_sample(tmp_path):
    source = write_npz(tmp_path, y_train=LABELS * 2)
    assert "no training sample has 1" in load_dataset(source).description
    parts = partition_dataset(Settings(dataset=source).partitioning, 3)
    assert sorted(np.concatenate(parts)) == list(range(60))


def test_global_generators_give_the_same_data_in_each_reading(tmp_path):
    noisy = "TensorDataset(x + random.random() + np.random.rand(), y)"
    source = write_function(tmp_path, f"random_split({noisy}, [100, 20])")
    first = load_custom_dataset(source).compute_hash()
    load_custom_dataset.cache_clear()
    torch.rand(1)
    assert load_custom_dataset(source).compute_hash() == first


def test_shared_data_are_not_read_again(tmp_path):
    source = write_npz(tmp_path)
    with share_datasets([source, "digits"]):
        first = load_custom_dataset(source).compute_hash()
        write_npz(tmp_path, y_test=LABELS[:2])
        load_custom_dataset.cache_clear()
        assert load_custom_dataset(source).compute_hash() == first
        load_custom_dataset.cache_clear()
    assert load_custom_dataset(source).compute_hash() != first


@pytest.mark.parametrize("package", ["own_by_module", "own_by_file"])
def test_code_finds_its_files_from_another_folder(package, tmp_path, monkeypatch):
    folder = tmp_path / package
    folder.mkdir()
    (folder / "__init__.py").touch()
    (folder / "task.py").write_text("from .own_data import load")
    write_function(folder, "pairs, Subset(pairs, np.load('indices.npy'))")
    np.save(tmp_path / "indices.npy", [2, 0])
    location = folder / "task.py" if package == "own_by_file" else f"{package}.task"
    monkeypatch.chdir(tmp_path)
    with share_start_folder():
        monkeypatch.chdir(tmp_path.parent)  # as in Flower's processes
        assert load_dataset(f"{location}:load").test_y.tolist() == [2, 0]


def test_a_path_may_contain_a_colon():
    assert str(find_file(r"C:\study\task.py:load")) == r"C:\study\task.py"
    assert str(find_file(r"C:\study\scans.npz")) == r"C:\study\scans.npz"


def test_the_run_config_needs_absolute_paths():
    with pytest.raises(SimulationError, match="dataset must be an absolute path"):
        Settings(dataset="scans.npz")
