"""Mappings of tensors that are read or computed on access, and not kept in RAM.

`layout_of`, `merge` and `select` accept any mapping of tensors, and load none of them.
The latter two return a plain dict if all tensors are in RAM, as for a small model.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

import torch
from numpy.typing import NDArray
from torch import Tensor

from ..types import Tensors
from ..wire.payloads import Layout, TensorLayout
from .shards import exceeds_shard


@dataclass(frozen=True, eq=False)
class Deferred:
    """The shape and dtype of a tensor, and a function that returns its values."""

    layout: TensorLayout
    load: Callable[[], Tensor]


Source: TypeAlias = Tensor | Deferred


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
