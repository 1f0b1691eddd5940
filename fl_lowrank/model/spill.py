"""Keeps the tensors of a large model in a temporary file instead of RAM."""

from __future__ import annotations

import tempfile
import threading
import weakref
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from io import BufferedIOBase, FileIO

import torch
from torch import Tensor

from ..system import user_temp_folder
from ..types import Tensors
from ..wire.payloads import Layout, TensorLayout
from .lazy import Deferred, Source, from_sources
from .shards import exceeds_shard


def spill(layout: Layout, tensors: Iterable[tuple[str, Tensor]]) -> Tensors:
    """Collect tensors one at a time: in a temporary file if they exceed a shard.

    The file has no name, so it disappears with the last mapping that refers to it, or
    with the process. Tensors that cannot be written, as on a full disk, stay in RAM.

    Parameters
    ----------
    layout : Layout
        The names of the result, in order, and the sizes to expect.
    tensors : iterable of (str, Tensor)
        CPU tensors with their names, in any order.
    """
    file, kept = None, dict[str, Source]()
    if exceeds_shard(layout):
        with suppress(OSError):
            file = _SpillFile()
    for name, x in tensors:
        kept[name] = x if file is None else file.append(x)
        del x  # before the next tensor is computed
    return from_sources({name: kept[name] for name in layout})


def bytes_of(x: Tensor) -> memoryview:
    """Return the bytes of a tensor, without a copy if it is contiguous on the CPU."""
    return x.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data


def read_tensor(file: BufferedIOBase | FileIO, layout: TensorLayout) -> Tensor:
    """Read a tensor at a file's position; raise `OSError` if the file ends early."""
    x = torch.empty(layout.shape, dtype=layout.dtype, device="cpu")
    rest = bytes_of(x) if layout.numel else memoryview(b"")
    while rest:  # a single call reads at most 2 GB
        count = file.readinto(rest)
        if not count:
            msg = f"expected {len(rest)} more bytes of a tensor, found the file's end"
            raise OSError(msg)
        rest = rest[count:]
    return x


class _SpillFile:
    """A temporary file of tensors, which several threads may read."""

    def __init__(self) -> None:
        folder = user_temp_folder("fl-lowrank").parent
        self._file = tempfile.TemporaryFile(buffering=0, dir=folder)  # noqa: SIM115
        self._lock, self._size = threading.Lock(), 0
        weakref.finalize(self, self._file.close)

    def append(self, x: Tensor) -> Source:
        """Write a tensor and return its source; the tensor itself if that fails."""
        if not x.numel():
            return x
        offset, rest = self._size, bytes_of(x)
        try:
            with self._lock:
                self._file.seek(offset)
                while rest:
                    rest = rest[self._file.write(rest) :]
        except OSError:
            return x
        self._size += x.nbytes
        layout = TensorLayout(tuple(x.shape), x.dtype)
        return Deferred(layout, partial(self._read, offset, layout))

    def _read(self, offset: int, layout: TensorLayout) -> Tensor:
        with self._lock:
            self._file.seek(offset)
            return read_tensor(self._file, layout)
