"""Mappings of tensors that are computed or read from a file on access, to save RAM.

`layout_of`, `merge` and `select` accept any mapping of tensors, and load none of them.
The latter two return a plain dict if all tensors are in RAM, as for a small model.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, partial
from io import BufferedIOBase
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor

from ..numerics.entries import allocate
from ..runtime.blocks import Block, write_block
from ..types import Tensors
from ..wire.payloads import Layout, TensorLayout
from .shards import exceeds_shard

_keeps_in_ram = ContextVar("keeps_in_ram", default=False)


@contextmanager
def keep_in_ram() -> Iterator[None]:
    """Let `provide` and `TensorStore` keep the tensors of a large model in RAM.

    That only saves time: the shards, and so all results, stay the same.
    """
    token = _keeps_in_ram.set(True)
    try:
        yield
    finally:
        _keeps_in_ram.reset(token)


@dataclass(frozen=True, eq=False)
class Deferred:
    """The shape and dtype of a tensor, and a function that returns its values.

    A copy or a pickle is the tensor itself, because the function may depend on an open
    file or be a closure. With ``loads_copy``, the function returns a new tensor on
    every call, which the caller may modify.
    """

    layout: TensorLayout
    load: Callable[[], Tensor]
    loads_copy: bool = False

    def __reduce__(self) -> tuple[Callable[[Tensor], Tensor], tuple[Tensor]]:
        return _return_unchanged, (self.load(),)


def _return_unchanged(x: Tensor) -> Tensor:
    return x


type Source = Tensor | Deferred


class LazyTensors(Mapping[str, Tensor]):
    """Named tensors, of which the deferred ones are loaded again on every access.

    Attributes
    ----------
    sources : Mapping
        Each tensor, or the means to load it.
    """

    def __init__(self, sources: Mapping[str, Source]) -> None:
        self.sources = sources

    @property
    def layout(self) -> dict[str, TensorLayout]:
        """The shapes and dtypes of the tensors."""
        return {
            name: x.layout
            if isinstance(x, Deferred)
            else TensorLayout(tuple(x.shape), x.dtype)
            for name, x in self.sources.items()
        }

    def __getitem__(self, name: str) -> Tensor:
        source = self.sources[name]
        return source.load() if isinstance(source, Deferred) else source

    def __contains__(self, name: object) -> bool:
        return name in self.sources

    def __iter__(self) -> Iterator[str]:
        return iter(self.sources)

    def __len__(self) -> int:
        return len(self.sources)


def provide(layout: Layout, load: Callable[[str], Tensor]) -> Tensors:
    """Return the tensors that ``load`` gives by name; lazily if they exceed a shard."""
    if not exceeds_shard(layout):
        return {name: load(name) for name in layout}
    if _keeps_in_ram.get():
        load = cache(load)
    return LazyTensors({n: Deferred(t, partial(load, n)) for n, t in layout.items()})


def provide_zeros(layout: Layout) -> Tensors:
    """Return all-zero tensors of a layout."""
    return provide(
        layout, lambda n: torch.zeros(layout[n].shape, dtype=layout[n].dtype)
    )


def sources_of(tensors: Tensors) -> Mapping[str, Source]:
    """Return the tensors without loading the deferred ones."""
    return tensors.sources if isinstance(tensors, LazyTensors) else tensors


def from_sources(sources: Mapping[str, Source]) -> Tensors:
    """Return a mapping of tensors, which is lazy only if a tensor is deferred."""
    loaded = {n: x for n, x in sources.items() if not isinstance(x, Deferred)}
    return loaded if len(loaded) == len(sources) else LazyTensors(sources)


def merge(*mappings: Tensors) -> Tensors:
    """Merge mappings as ``|`` merges dicts."""
    return from_sources({n: x for m in mappings for n, x in sources_of(m).items()})


def select(tensors: Tensors, names: Iterable[str]) -> Tensors:
    """Return the named tensors, in the order of the names."""
    sources = sources_of(tensors)
    return from_sources({name: sources[name] for name in names})


class NumpyViews(Mapping[str, NDArray[Any]]):
    """CPU tensors as NumPy arrays; only the one that is accessed is loaded."""

    def __init__(self, tensors: Tensors) -> None:
        self._tensors = tensors

    def __getitem__(self, name: str) -> NDArray[Any]:
        return self._tensors[name].numpy()

    def __iter__(self) -> Iterator[str]:
        return iter(self._tensors)

    def __len__(self) -> int:
        return len(self._tensors)


class TensorStore:
    """Holds the tensors of a model: in a temporary file if the model exceeds a shard.

    All stores share one file; see `fl_lowrank.runtime.blocks`. Tensors that cannot be
    written, as on a full disk, stay in RAM. Other threads and forked processes may read
    the tensors.

    Parameters
    ----------
    layout : Layout
        Layout of the model.
    to_disk : bool
        Whether to use the file for a smaller model too.
    """

    def __init__(self, layout: Layout, *, to_disk: bool = False) -> None:
        self._is_large = to_disk or (exceeds_shard(layout) and not _keeps_in_ram.get())

    def add(self, x: Tensor) -> Source:
        """Store a CPU tensor, and return its source."""
        if not self._is_large:
            return x
        block = write_block(bytes_of(x))
        if block is None:  # it cannot be written, and so stays in RAM
            return x
        layout = TensorLayout(tuple(x.shape), x.dtype)
        return Deferred(layout, partial(self._read, block, layout), loads_copy=True)

    def add_bytes(self, data: bytes) -> bytes | Block:
        """Store bytes, and return them or their block."""
        block = write_block(memoryview(data)) if self._is_large else None
        return block or data

    def _read(self, block: Block, layout: TensorLayout) -> Tensor:
        x = allocate(layout.shape, layout.dtype)
        block.read_into(bytes_of(x))
        return x


def spill(layout: Layout, tensors: Iterable[tuple[str, Tensor]]) -> Tensors:
    """Collect named tensors in a `TensorStore`, one at a time and in any order.

    The result has the order of the layout.
    """
    store, kept = TensorStore(layout), dict[str, Source]()
    for name, x in tensors:
        kept[name] = store.add(x)
        del x  # before the next tensor is computed
    return from_sources({name: kept[name] for name in layout})


def bytes_of(x: Tensor) -> memoryview:
    """Return the bytes of a tensor, without a copy if it is contiguous on the CPU."""
    if not x.numel():  # PyTorch cannot view it as bytes
        return memoryview(bytearray())
    return x.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data


def read_tensor(file: BufferedIOBase, layout: TensorLayout) -> Tensor:
    """Read a tensor at a file's position; raise `OSError` if the file ends early."""
    x = allocate(layout.shape, layout.dtype)
    rest = bytes_of(x)
    while rest:  # a single call reads at most 2 GB
        count = file.readinto(rest)
        if not count:
            msg = f"expected {len(rest)} more bytes of a tensor, found the file's end"
            raise OSError(msg)
        rest = rest[count:]
    return x
