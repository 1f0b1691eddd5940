"""The built-in datasets, and the files that they are read from."""

import gzip
import os
import re
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from simulations.data import DATASETS, load_dataset
from simulations.data.dataset import DATA_VARIABLE
from simulations.errors import SimulationError

LIBSVM_SHAPES = {
    "mushrooms": (8124, 112),
    "a9a": (32561, 123),
    "w8a": (49749, 300),
    "phishing": (11055, 68),
}
needs_data = pytest.mark.skipif(
    not os.environ.get(DATA_VARIABLE), reason=f"{DATA_VARIABLE} names no data folder"
)


@pytest.fixture(autouse=True)
def _fresh_cache() -> Iterator[None]:
    load_dataset.cache_clear()
    yield
    load_dataset.cache_clear()


def test_digits_have_the_expected_shapes_and_classes() -> None:
    data = load_dataset("digits")
    assert data.train_x.shape == (1437, 1, 8, 8)
    assert data.test_x.shape == (360, 1, 8, 8)
    assert (data.train_x.dtype, data.train_y.dtype) == (torch.float32, torch.int64)
    assert data.train_x.max() == 1.0
    # The split is stratified; the full dataset has 174 to 183 samples per class.
    assert data.test_y.bincount().tolist() == pytest.approx([36] * 10, abs=2)


def test_a_data_set_is_loaded_once() -> None:
    assert load_dataset("digits") is load_dataset("digits")


def test_a_limit_keeps_the_same_samples_and_the_test_set() -> None:
    whole, limited = load_dataset("digits"), load_dataset("digits", 100)
    assert len(limited.train_y) == 100
    assert torch.equal(limited.test_x, whole.test_x)
    flat = {row.numpy().tobytes() for row in whole.train_x}
    assert all(row.numpy().tobytes() in flat for row in limited.train_x)
    first = limited.train_x.clone()
    load_dataset.cache_clear()
    assert torch.equal(load_dataset("digits", 100).train_x, first)


def test_unknown_data_set_names_the_choices() -> None:
    with pytest.raises(SimulationError, match=r"unknown dataset 'svhn'.*digits"):
        load_dataset("svhn")


#: Datasets that need no files.
EMBEDDED = {"digits", "dialogues"}


@pytest.mark.parametrize("name", [name for name in DATASETS if name not in EMBEDDED])
def test_missing_files_say_where_to_put_them(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    with pytest.raises(SimulationError) as caught:
        load_dataset(name)
    assert DATA_VARIABLE in str(caught.value)
    assert re.search(rf"save http\S+ as {re.escape(str(tmp_path))}", str(caught.value))
    assert "webp" not in str(caught.value).lower()


def test_libsvm_file_is_parsed_and_split(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "libsvm").mkdir()
    rows = "".join(f"{2 - i % 2} 1:{i} 5:0.5\n" for i in range(20))
    (tmp_path / "libsvm" / "phishing.txt").write_text(rows)
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    data = load_dataset("phishing")
    assert data.train_x.shape == (16, 68)
    assert data.test_x.shape == (4, 68)
    x = torch.cat([data.train_x, data.test_x])
    y = torch.cat([data.train_y, data.test_y])
    # Row i has label 2 - i % 2 and first feature i.
    assert torch.equal(y, 1 - x[:, 0].long() % 2)
    assert x[:, 0].sort().values.tolist() == list(range(20))


#: One-hot rows as in the mushrooms dataset, where nearly all rows have column 78.
SAMPLES = [(1 + i % 2, (3 + i % 4, 8 + i, 78, 81 if i else 84)) for i in range(12)]


def _rows(first: int = 1, value: str = "1") -> str:
    return "".join(
        f"{label} {' '.join(f'{c + first - 1}:{value}' for c in columns)}\n"
        for label, columns in SAMPLES
    )


@pytest.fixture
def libsvm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    (tmp_path / "libsvm").mkdir()
    return tmp_path / "libsvm"


def _loaded(folder: Path, data: bytes, name: str = "mushrooms.txt") -> torch.Tensor:
    """Write and load a file; return its label and feature columns, in file order."""
    for path in folder.iterdir():
        path.unlink()
    (folder / name).write_bytes(data)
    load_dataset.cache_clear()
    found = load_dataset("mushrooms")
    x = torch.cat([found.train_x, found.test_x])
    y = torch.cat([found.train_y, found.test_y])
    # Row i is the only one with column 8 + i.
    return torch.hstack([y[:, None], x])[x[:, 7:19].argmax(1).argsort()]


def test_libsvm_files_are_read_in_common_variants(libsvm: Path) -> None:
    plain = _rows()
    expected = torch.zeros(12, 113)
    for row, (label, columns) in zip(expected, SAMPLES, strict=True):
        row[[0, *columns]] = torch.tensor([label - 1.0, 1.0, 1.0, 1.0, 1.0])
    for name, data in {
        "mushrooms.txt": plain.encode(),
        "mushrooms": plain.encode(),
        "MUSHROOMS.TXT": plain.encode(),
        "mushrooms.txt.gz": gzip.compress(plain.encode()),
        "Mushrooms.txt.gz": plain.encode(),  # unpacked by a browser
    }.items():
        assert torch.equal(_loaded(libsvm, data, name), expected), name
    for text in (
        plain.replace("\n", "\r\n"),
        plain.replace("\n", "\r"),
        "# from a colleague, 1.5.\n\n" + plain.replace("\n", " # a note\n"),
        plain.replace(" ", "\t"),
        _rows(first=0),  # without column 0
        _rows(first=0).replace("2 3:", "2 0:0 3:"),
    ):
        for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"):
            found = _loaded(libsvm, text.encode(encoding))
            assert torch.equal(found, expected), (text[:40], encoding)
    expected[:, 1:] /= 4
    for value in ("0.25", "0,25", "25e-2"):
        assert torch.equal(_loaded(libsvm, _rows(value=value).encode()), expected)


def test_invalid_libsvm_files_are_reported_with_the_row(libsvm: Path) -> None:
    good = _rows()
    for bad, reason in {
        "1 6:nan": "row 14: expected a finite float32 in column 6, found nan",
        "1 6:1e99": "row 14: expected a finite float32 in column 6, found 1e.99",
        "nan 6:1": "row 14: expected a number as label, found nan",
        "3 6:1": "row 14: expected one of two labels, found 3; the file has 1, 2, 3",
        "1 6:1 7 8:1": "row 14: .*found '7'",
        "1 6:1 5:1": "row 14: .*found '5:1' .*sorted",
        "1 6:1,234": "row 14: .*found '6:1,234'",
        "1;6:1;8:1": "row 14: .*found '1;6:1;8:1'",
        "1 6:1 113:1": "row 14: expected 112 columns, found column 113, counted from 1",
        "1 0:1 112:1": "row 14: expected 112 columns, found column 112, counted from 0",
        "#N/A 6:1": "row 14: .*found '#N/A'",
        "1 6:1 #REF!": "row 14: .*found '#REF!'",
        "<html>": "row 14: .*found '<html>'",
    }.items():
        text = f"{good}\n{bad}\n{good}".encode()  # after an empty row
        with pytest.raises(SimulationError, match=f"mushrooms.txt, {reason}"):
            _loaded(libsvm, text)
    packed = gzip.compress(good.encode())
    damaged = packed[:30] + bytes(8) + packed[38:]
    for data, reason in {
        b"": "has no rows",
        b"# nothing\n": "has no rows",
        b"1 6:1\n2 6:1\n": "has 2 rows: expected 5 or more",
        b"1 6:1\n" * 9: "row 1: expected one of two labels, found 1",
        packed[:-20]: "cannot be read",
        damaged: "cannot be read",
    }.items():
        with pytest.raises(SimulationError, match=rf"mushrooms\.txt.*{reason}"):
            _loaded(libsvm, data)


def test_gzipped_and_unpacked_libsvm_files_must_agree(libsvm: Path) -> None:
    (libsvm / "mushrooms.txt.gz").write_bytes(gzip.compress(_rows().encode()))
    unpacked = libsvm / "mushrooms.txt"
    unpacked.write_text(_rows(), newline="\r\n")
    assert len(load_dataset("mushrooms").train_y) == 10
    load_dataset.cache_clear()
    unpacked.write_text(_rows()[:-20])
    with pytest.raises(SimulationError, match=r"txt\.gz and .*txt differ: remove"):
        load_dataset("mushrooms")


def test_ambiguous_libsvm_column_numbering_is_logged(
    libsvm: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (libsvm / "w8a.txt").write_text("1 2:1 5:1\n-1 7:1\n" * 5)
    with caplog.at_level("WARNING", "flwr"):
        data = load_dataset("w8a")
    assert data.train_x.sum(0).nonzero().reshape(-1).tolist() == [1, 4, 6]
    assert "uses columns 2 to 7 of 300; assuming that they are counted from 1" in (
        caplog.text
    )


def _write_fashion(folder: Path) -> np.ndarray:
    folder.mkdir(parents=True, exist_ok=True)
    rng = np.random.default_rng(0)
    images = rng.integers(256, size=(12, 28, 28), dtype=np.uint8)
    labels = rng.integers(10, size=12, dtype=np.uint8)
    for part in ("train", "t10k"):
        for kind, array in (("images-idx3", images), ("labels-idx1", labels)):
            head = bytes([0, 0, 8, array.ndim])
            head += b"".join(n.to_bytes(4, "big") for n in array.shape)
            path = folder / f"{part}-{kind}-ubyte.gz"
            path.write_bytes(gzip.compress(head + array.tobytes()))
    return images


def test_fashion_mnist_files_are_loaded_and_normalized(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    images = _write_fashion(tmp_path / "fashion-mnist")
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    data = load_dataset("fashion-mnist")
    assert data.train_x.shape == data.test_x.shape == (12, 1, 28, 28)
    pixels = (data.train_x * 0.3530 + 0.2860) * 255
    assert np.array_equal(pixels.round().numpy()[:, 0].astype(np.uint8), images)


@pytest.mark.parametrize("folder", ["mnist", "fl-lowrank/MNIST/raw"])
def test_mnist_has_its_own_folders_and_statistics(folder, tmp_path, monkeypatch):
    images = _write_fashion(tmp_path / folder)
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path) if folder == "mnist" else "")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    expected = (images[:, None] / 255 - 0.1307) / 0.3081
    np.testing.assert_allclose(DATASETS["mnist"]().train_x, expected, atol=1e-5)


def test_truncated_idx_file_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _write_fashion(tmp_path / "fashion-mnist")
    path = tmp_path / "fashion-mnist" / "t10k-images-idx3-ubyte.gz"
    path.write_bytes(gzip.compress(gzip.decompress(path.read_bytes())[:-1]))
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    with pytest.raises(
        SimulationError, match="declares 9408 bytes of data, found 9407"
    ):
        load_dataset("fashion-mnist")


def test_fashion_mnist_files_may_be_unpacked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "fashion-mnist"
    _write_fashion(folder)
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    expected = load_dataset("fashion-mnist")
    for i, path in enumerate(sorted(folder.iterdir())):
        path.write_bytes(gzip.decompress(path.read_bytes()))
        if i % 2:
            path.rename(path.with_suffix(""))
    load_dataset.cache_clear()
    found = load_dataset("fashion-mnist")
    assert torch.equal(found.train_x, expected.train_x)
    assert torch.equal(found.test_y, expected.test_y)


def test_invalid_idx_files_are_named_in_the_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "fashion-mnist"
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    _write_fashion(folder)
    images, labels = (
        (folder / f"train-{kind}-ubyte.gz").read_bytes()
        for kind in ("images-idx3", "labels-idx1")
    )
    for name, data, reason in (
        ("images-idx3", labels, r"has shape \(12,\): expected images of 28 x 28"),
        ("images-idx3", images[:-30], "cannot be read"),
        ("images-idx3", images[:60] + bytes(9) + images[69:], "cannot be read"),
        ("images-idx3", b"\0\0\x08\x03\0\0", "is corrupted"),
        ("images-idx3", b"<html>", "is not an idx file"),
        ("labels-idx1", images, r"has labels of shape \(12, 28, 28\) for 12 images"),
        ("labels-idx1", b"\0\0\x08\x01\0\0\0\x0c" + bytes([0, 10] * 6),
         "has the label 10: expected 0 to 9"),
    ):  # fmt: skip
        _write_fashion(folder)
        (folder / f"train-{name}-ubyte.gz").write_bytes(data)
        with pytest.raises(SimulationError, match=f"train-{name}-ubyte.gz {reason}"):
            load_dataset("fashion-mnist")


def _write_cifar(folder: Path, rows: int = 2, columns: int = 3) -> np.ndarray:
    """Write single-color images; return their colors, training set first."""
    folder.mkdir(parents=True)
    count = rows * columns
    colours = np.random.default_rng(0).integers(
        256, size=(6 * count, 3), dtype=np.uint8
    )
    for i, name in enumerate([*(f"train_{i}" for i in range(1, 6)), "test"]):
        own = colours[i * count : (i + 1) * count].reshape(rows, columns, 3)
        pixels = own.repeat(32, axis=0).repeat(32, axis=1)
        Image.fromarray(pixels).save(folder / f"{name}.webp", lossless=True)
    labels = np.arange(6 * count, dtype=np.uint8) % 10
    np.save(folder / "train_labels.npy", labels[: 5 * count])
    np.save(folder / "test_labels.npy", labels[5 * count :])
    return colours


def test_cifar_atlases_are_split_into_normalized_images(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    colours = _write_cifar(tmp_path / "cifar10")
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    data = load_dataset("cifar10")
    assert data.train_x.shape == (30, 3, 32, 32)
    assert data.test_x.shape == (6, 3, 32, 32)
    assert torch.cat([data.train_y, data.test_y]).tolist() == [
        i % 10 for i in range(36)
    ]
    deviation = torch.tensor([0.2470, 0.2435, 0.2616]).reshape(3, 1, 1)
    mean = torch.tensor([0.4914, 0.4822, 0.4465]).reshape(3, 1, 1)
    pixels = (torch.cat([data.train_x, data.test_x]) * deviation + mean) * 255
    expected = torch.from_numpy(colours).float()[:, :, None, None]
    torch.testing.assert_close(pixels, expected.expand_as(pixels), rtol=0, atol=1e-3)


def test_downscaled_cifar_averages_blocks_of_pixels(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _write_cifar(tmp_path / "cifar10")
    noise = np.random.default_rng(1).integers(256, size=(64, 96, 3), dtype=np.uint8)
    Image.fromarray(noise).save(tmp_path / "cifar10" / "test.webp", lossless=True)
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    whole, small = (load_dataset(name).test_x for name in ("cifar10", "cifar10-16"))
    assert small.shape == (6, 3, 16, 16)
    torch.testing.assert_close(small[4, 1, 2, 15], whole[4, 1, 4:6, 30:32].mean())


def test_corrupted_cifar_files_are_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "cifar100"
    _write_cifar(folder)
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    np.save(folder / "test_labels.npy", np.zeros(5, dtype=np.uint8))
    with pytest.raises(SimulationError, match=r"labels of shape \(5,\) for 6 images"):
        load_dataset("cifar100")
    np.save(folder / "test_labels.npy", np.full(6, 100))
    with pytest.raises(SimulationError, match=r"label 100: expected 0 to 99"):
        load_dataset("cifar100")
    for data in (b"", b"no array", b"PK\x03\x04"):
        (folder / "test_labels.npy").write_bytes(data)
        with pytest.raises(SimulationError, match=r"test_labels.npy cannot be read"):
            load_dataset("cifar100")
    Image.new("RGB", (64, 40)).save(folder / "train_2.webp", lossless=True)
    with pytest.raises(
        SimulationError, match=r"train_2.webp is 40 x 64 pixels: expected a grid"
    ):
        load_dataset("cifar100")
    (folder / "train_2.webp").write_bytes(b"RIFF")
    with pytest.raises(SimulationError, match=r"train_2.webp cannot be read"):
        load_dataset("cifar100")


@pytest.mark.parametrize(("num_classes", "other"), [(10, 100), (100, 10)])
def test_atlases_at_the_top_are_not_taken_for_the_other_cifar(
    num_classes: int, other: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _write_cifar(tmp_path / "data")
    np.save(tmp_path / "data" / "test_labels.npy", np.full(6, num_classes - 1))
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path / "data"))
    assert load_dataset(f"cifar{num_classes}").test_y.tolist() == [num_classes - 1] * 6
    with pytest.raises(SimulationError, match=f"CIFAR-{other} not found"):
        load_dataset(f"cifar{other}")


@needs_data
@pytest.mark.parametrize("name", LIBSVM_SHAPES)
def test_real_libsvm_datasets_have_the_expected_shapes(name: str) -> None:
    num_rows, num_features = LIBSVM_SHAPES[name]
    data = load_dataset(name)
    assert len(data.train_y) + len(data.test_y) == num_rows
    assert data.sample_shape == (num_features,)
    assert data.train_y.unique().tolist() == data.test_y.unique().tolist() == [0, 1]
