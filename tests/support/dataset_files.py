"""Small files in the formats in which the built-in datasets are published."""

import gzip
import io
import pickle
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

PLAY = b"Cook:\nWho left the kettle on the pier?\n\n" * 40
ROWS = b"1 1:0.25 68:0.25\n2 1:0.25 40:0.25\n" * 5
CIFAR_FOLDERS = {10: "cifar-10-batches-py", 100: "cifar-100-python"}


def write_files(folder: Path, files: Mapping[str, bytes]) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (folder / name).write_bytes(content)


def build_idx_files(labels: Sequence[int]) -> dict[str, bytes]:
    """Return the four files of MNIST, with black images."""
    count, side = len(labels).to_bytes(4), (28).to_bytes(4)
    contents = {
        "images-idx3": b"\0\0\x08\x03" + count + side * 2 + bytes(784 * len(labels)),
        "labels-idx1": b"\0\0\x08\x01" + count + bytes(labels),
    }
    return {
        f"{split}-{kind}-ubyte.gz": gzip.compress(content)
        for split in ("train", "t10k")
        for kind, content in contents.items()
    }


def build_cifar_batches(num_classes: int) -> dict[str, bytes]:
    """Return batches of two images with one bright value; batch i has labels i, 9."""
    names, key = ["train", "test"], "fine_labels"
    if num_classes == 10:
        names, key = [*(f"data_batch_{i}" for i in range(1, 6)), "test_batch"], "labels"
    images = np.zeros((2, 3, 32, 32), dtype=np.uint8)
    images[1, 2, 5, 7] = 255
    return {
        name: pickle.dumps({"data": images.reshape(2, -1), key: [i, 9]}, 4)
        for i, name in enumerate(names)
    }


def build_cifar_archive(num_classes: int) -> dict[str, bytes]:
    """Return an archive of those batches, in which they are not sorted."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, content in reversed(build_cifar_batches(num_classes).items()):
            member = tarfile.TarInfo(f"{CIFAR_FOLDERS[num_classes]}/{name}")
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return {f"cifar-{num_classes}-python.tar.gz": packed.getvalue()}
