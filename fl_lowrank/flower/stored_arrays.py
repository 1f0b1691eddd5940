"""Keeps a model that will probably not be needed again out of the server's RAM."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import SupportsBytes

from flwr.app import Array, ArrayRecord

from ..model.lazy import TensorStore
from .model import Model

#: The dtype, shape and serialization type of an array, and its stored bytes.
type _StoredArray = tuple[str, tuple[int, ...], str, SupportsBytes]


def store_arrays(
    model: Mapping[str, Array], *, to_disk: bool = False
) -> Callable[[], ArrayRecord]:
    """Store a model as `TensorStore` does, and return a function that reads it."""
    store = TensorStore(Model({"": model}).layout, to_disk=to_disk)
    stored = {
        name: (a.dtype, a.shape, a.stype, store.add_bytes(a.data))
        for name, a in model.items()
    }
    return partial(_read_arrays, stored)


def _read_arrays(stored: Mapping[str, _StoredArray]) -> ArrayRecord:
    return ArrayRecord(
        {
            name: Array(d, shape, s, bytes(data))
            for name, (d, shape, s, data) in stored.items()
        }
    )
