"""Where built-in datasets are found, and in which layouts."""

import gzip
import os
import pickle
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from simulations.data import DATASETS
from simulations.data.dataset import DATA_VARIABLE
from simulations.data.download import cache_folder
from simulations.data.plays import read_shakespeare, text_dataset
from simulations.errors import SimulationError
from simulations.experiments import EXPERIMENTS
from simulations.papers.moments.sampling import MomentsSettings
from tests.support.dataset_files import (
    CIFAR_FOLDERS,
    PLAY,
    ROWS,
    build_cifar_archive,
    build_cifar_batches,
    build_idx_files,
    write_files,
)
from tests.support.platforms import posix_only


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return an empty data folder; the cache is empty too."""
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path / "data"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return tmp_path / "data"


def test_the_subfolder_precedes_the_top_and_the_cache(root):
    inner = ["", "MNIST/raw", "mnist/MNIST/raw", "mnist"]
    folders = [top / name for top in (cache_folder(), root) for name in inner]
    for label, folder in enumerate(folders):
        write_files(folder, build_idx_files([label]))
        assert DATASETS["mnist"]().train_y.tolist() == [label]


@pytest.mark.parametrize("name", ["mnist", "fashion-mnist"])
def test_the_described_conversion_turns_the_pixels_into_the_samples(name, root):
    files = build_idx_files([3])
    images, pixels = "t10k-images-idx3-ubyte.gz", np.arange(784).astype(np.uint8)
    header = gzip.decompress(files[images])[:16]
    files[images] = gzip.compress(header + pixels.tobytes())
    write_files(root / name, files)
    data = DATASETS[name]()
    conversion = data.describe_preparation("converted")
    expected = (pixels / conversion.divisor - conversion.mean) / conversion.std
    np.testing.assert_allclose(data.test_x.numpy().ravel(), expected, atol=1e-5)


def test_libsvm_files_may_be_at_the_top(root):
    write_files(root, {"phishing": ROWS})
    assert len(DATASETS["phishing"]().train_y) == 8
    write_files(root / "libsvm", {"phishing.txt": ROWS * 2})
    assert len(DATASETS["phishing"]().train_y) == 16


@pytest.mark.parametrize("num_classes", [10, 100])
@pytest.mark.parametrize("place", ["data", "data/cifar{}", "fl-lowrank"])
@pytest.mark.parametrize("layout", ["folder", "batches", "archive", "plain archive"])
def test_cifar_is_read_as_torchvision_reads_it(num_classes, place, layout, root):
    folder = root.parent / place.format(num_classes)
    files = batches = build_cifar_batches(num_classes)
    if layout == "folder":
        folder /= CIFAR_FOLDERS[num_classes]
    elif layout != "batches":
        files = build_cifar_archive(num_classes)
    if layout == "plain archive":
        files = {k.removesuffix(".gz"): gzip.decompress(v) for k, v in files.items()}
    write_files(folder, files)
    data = DATASETS[f"cifar{num_classes}"]()
    assert data.train_y[::2].tolist() == list(range(len(batches) - 1))
    assert (data.test_x > 0).nonzero().tolist() == [[1, 2, 5, 7]]
    assert {path.name for path in folder.iterdir()} == set(files)


def test_batches_of_python_2_are_read_without_a_warning(root):
    batch = (
        b"\x80\x02}(U\x04datacnumpy.core.multiarray\n_reconstruct\ncnumpy\nndarray\n"
        b"K\x00\x85U\x01b\x87R(K\x01K\x01M\x00\x0c\x86cnumpy\ndtype\nU\x02u1K\x00K\x01"
        b"\x87R(K\x03U\x01|NNNJ\xff\xff\xff\xffJ\xff\xff\xff\xffK\x00tb\x89"
        b"T\x00\x0c\x00\x00" + b"\xff" * 3072 + b"tbU\x0bfine_labels]K\x2aau."
    )
    write_files(root / "cifar-100-python", {"train": batch, "test": batch})
    data = DATASETS["cifar100"]()
    assert data.train_y.tolist() == [42]
    assert data.test_x[0, 0, 0, 0].item() == pytest.approx((1 - 0.5071) / 0.2673)


def test_damaged_batches_are_reported_even_if_the_cache_has_a_copy(root):
    batches = build_cifar_batches(100)
    write_files(cache_folder() / "cifar-100-python", batches)
    image = np.zeros((1, 3072), np.uint8)
    for content, reason in {
        b"": "cannot be read",
        batches["test"][:-30]: "cannot be read",
        pickle.dumps([1]): "cannot be read",
        pickle.dumps(Path("a")): "cannot be read.*expected an array, found pathlib",
        pickle.dumps({"data": image[:, :9], "labels": [0]}, 4): ".*rows of 3072 bytes",
        pickle.dumps({"data": image, "labels": [100]}, 4): "has the label 100",
    }.items():
        write_files(root / "cifar-100-python", batches | {"test": content})
        with pytest.raises(SimulationError, match=f"python.test {reason}"):
            DATASETS["cifar100"]()


def test_damaged_archives_are_reported(root):
    ((name, whole),) = build_cifar_archive(10).items()
    for content in whole[:-30], b"<html>", *build_cifar_archive(100).values():
        write_files(root, {name: content})
        with pytest.raises(SimulationError, match=f"{name} cannot be read"):
            DATASETS["cifar10"]()


def test_incomplete_copies_are_skipped_and_named(root):
    batches = build_cifar_batches(100)
    write_files(root / "cifar100", {"train": batches["train"]})
    write_files(cache_folder() / "cifar-100-python", batches | {"train": b""})
    with pytest.raises(SimulationError, match=r"train cannot be read.*100 has no test"):
        DATASETS["cifar100"]()
    write_files(root, build_cifar_archive(100))
    assert len(DATASETS["cifar100"]().train_y) == 2


@pytest.mark.parametrize(
    ("name", "other", "labels"),
    [
        ("mnist", "fashion-mnist", [5, 0, 4, 1, 9, 2, 1, 3, 1]),
        ("fashion-mnist", "mnist", [9, 0, 0, 3, 0, 2, 7, 2, 5]),
    ],
)
def test_files_at_the_top_are_not_taken_for_the_other_mnist(name, other, labels, root):
    write_files(root, build_idx_files(labels))
    assert DATASETS[name]().train_y.tolist() == labels
    with pytest.raises(SimulationError, match="MNIST not found"):
        DATASETS[other]()


def test_only_its_subfolder_makes_shakespeare_the_default_text(root):
    write_files(root, {"input.txt": b"another text"})
    write_files(cache_folder() / "tinyshakespeare", {"input.txt": PLAY})
    assert read_shakespeare() == PLAY.decode()
    assert text_dataset() == "dialogues"
    write_files(root / "tinyshakespeare", {"input.txt": PLAY})
    assert text_dataset() == "shakespeare"


def test_the_default_text_is_chosen_when_it_is_needed(root):
    for expected in "dialogues", "shakespeare":
        runs = EXPERIMENTS["shakespeare"].runs({}, None)
        assert {run.settings.dataset for run in runs} == {expected}
        assert MomentsSettings().dataset == expected
        write_files(root / "tinyshakespeare", {"input.txt": PLAY})


@posix_only("creating a link needs a privilege on Windows")
@pytest.mark.parametrize("entry", ["imagenet", "libsvm", "a9a.txt.gz", "a9a.txt"])
def test_an_unreadable_link_hides_no_dataset(entry, root):
    root.mkdir()
    (root / entry).symlink_to("x" * 300)  # a name too long to follow, even for root
    with pytest.raises(SimulationError, match="not found") as caught:
        DATASETS["a9a"]()
    is_named = f"{root / entry} cannot be read" in str(caught.value)
    assert is_named == (entry != "imagenet")
    # Only a case-sensitive file system can hold a second spelling of the link's name.
    write_files(root, {"a9a" if os.path.lexists(root / "A9A.txt") else "A9A.txt": ROWS})
    assert len(DATASETS["a9a"]().train_y) == 8


_IMPORT_ALL_AND_LOAD = """
import importlib, os, pathlib, sys
import simulations

root, listed = os.environ["FL_LOWRANK_DATA"], []
sys.addaudithook(
    lambda event, args: event in ("open", "os.listdir", "os.scandir")
    and str(args[0]).startswith(root)
    and listed.append(args[0])
)
top = pathlib.Path(simulations.__file__).parent
for path in top.rglob("[!_]*.py"):
    parts = path.relative_to(top.parent).with_suffix("").parts
    importlib.import_module(".".join(parts))
assert not listed, listed

from simulations.data import DATASETS

print([len(DATASETS[name]().train_y) for name in ("a9a", "w8a", "mnist")])
assert listed
"""


@posix_only("the test needs permission bits")
def test_imports_read_no_data_folder_and_forbidden_entries_are_skipped(root):
    write_files(root / "libsvm", {"a9a": ROWS, "a9a.txt": b"", "w8a": b""})
    write_files(root, {"w8a": ROWS, **build_idx_files([1, 2, 3])})
    (root / "mnist").mkdir()
    (root / "imagenet").symlink_to(root / "mnist" / "imagenet")
    modes = {"libsvm/a9a.txt": 0, "libsvm/w8a": 0, "libsvm": 0o100, "mnist": 0}
    command = [sys.executable, "-c", _IMPORT_ALL_AND_LOAD]
    if os.geteuid() == 0:  # let root obey the permissions
        command[:0] = "setpriv", "--bounding-set=-dac_override,-dac_read_search"
    for name, mode in modes.items():
        (root / name).chmod(mode)
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    for name in modes:
        (root / name).chmod(0o700)
    assert done.stdout.strip() == "[8, 8, 3]", done.stderr
