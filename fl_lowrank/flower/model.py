"""The arrays of a message, named across its records."""

from collections.abc import Mapping
from copy import copy
from functools import cached_property
from hashlib import sha256
from math import sqrt
from typing import Any, Self

from flwr.app import Array, ArrayRecord
from numpy.typing import NDArray

from ..plan.findings import identify_arrays
from ..plan.values import compute_squared_norm
from ..sampling import Projections, project_array
from ..wire.framing import crc32
from ..wire.manifest import Record
from ..wire.payloads import TensorLayout
from .coalescing import find_tied_arrays
from .conversions import (
    copy_array,
    count_data_bytes,
    is_complex,
    layout_of_views,
    read_view,
    views_of,
)

#: An array with a larger squared norm is a mask, such as one of ``finfo.min``.
_MASK_SQUARE = 1e36


class Model:
    """A snapshot of all arrays of a message, under names that both ends agree on.

    Attributes
    ----------
    records : tuple of Record
        The message's ArrayRecords. Arrays of the first record keep their names; the
        others are named ``record/name``.
    arrays : dict
        Arrays by these names.

    Parameters
    ----------
    records : Mapping
        ArrayRecords of the message.
    request_model : Model, optional
        If the message is a reply, the model of its request, whose prefixes are reused.
    """

    def __init__(
        self,
        records: Mapping[str, Mapping[str, Array]],
        request_model: Model | None = None,
    ) -> None:
        known = (
            {}
            if request_model is None
            else {r.key: r.prefix for r in request_model.records}
        )
        first = None if known else next(iter(records), None)
        is_one = len(records) == 1 and len(known) <= 1
        self.records: tuple[Record, ...] = tuple(
            Record(
                key,
                tuple(record),
                "" if is_one else known.get(key, "" if key == first else f"{key}/"),
            )
            for key, record in records.items()
        )
        # Shallow copies: the app may assign to `Array.data` before the views are read.
        self.arrays: dict[str, Array] = {
            record.prefix + name: copy_array(array)
            for record in self.records
            for name, array in records[record.key].items()
        }

    @cached_property
    def views(self) -> dict[str, NDArray[Any]]:
        """Read-only NumPy views of the arrays' bytes."""
        return views_of(self.arrays)

    def replace_values(self, name: str, array: Array) -> None:
        """Replace an array by one of the same shape and dtype, freeing the old one."""
        self.arrays[name] = copy_array(array)
        self.views[name] = read_view(array)

    def with_arrays(self, arrays: Mapping[str, Array]) -> Self:
        """Return a copy in which some arrays are replaced by ones of any shape."""
        other = copy(self)
        other.arrays = {**self.arrays, **arrays}
        for name in vars(self):
            if isinstance(getattr(type(self), name, None), cached_property):
                delattr(other, name)
        return other

    def without_arrays(self) -> Self:
        """Return a copy that holds no data, until `with_arrays` puts them back."""
        other = self.with_arrays({})
        other.arrays = {}
        return other

    def build_records(self) -> dict[str, ArrayRecord]:
        """Return the ArrayRecords of the message, as they were at the snapshot."""
        return {
            r.key: ArrayRecord({name: self.arrays[r.prefix + name] for name in r.names})
            for r in self.records
        }

    def list_complex(self) -> frozenset[str]:
        """Return the arrays whose views hold pairs of real values."""
        return frozenset(name for name, x in self.arrays.items() if is_complex(x))

    @cached_property
    def identities(self) -> dict[str, int]:
        """See `identify_arrays`."""
        return identify_arrays(self.views)

    @cached_property
    def layout(self) -> dict[str, TensorLayout]:
        """Shapes and dtypes of all arrays."""
        return layout_of_views(self.views)

    @cached_property
    def digest(self) -> str:
        """Identifies the arrays' names and bytes, whatever their order."""
        checksums = sorted((name, crc32(x.data)) for name, x in self.arrays.items())
        return sha256(repr(checksums).encode()).hexdigest()

    @cached_property
    def projections(self) -> Projections:
        """A projection of each floating-point array, to compare other models with."""
        views = self.views.items()
        return {name: project_array(x) for name, x in views if x.dtype.kind == "f"}

    @cached_property
    def norm(self) -> float:
        """Euclidean norm of the floating-point arrays, except masks of huge values."""
        floats = (x for x in self.views.values() if x.dtype.kind == "f")
        squares = (compute_squared_norm([x]) for x in floats)
        return sqrt(sum(square for square in squares if square < _MASK_SQUARE))

    @cached_property
    def tied(self) -> dict[str, str]:
        """The first array with the same bytes, for each array that has one."""
        return find_tied_arrays(self.arrays)

    @cached_property
    def sizes(self) -> dict[str, int]:
        """Uncompressed size of each array; Flower sends equal arrays only once."""
        arrays = self.arrays.items()
        return {n: 0 if n in self.tied else count_data_bytes(a) for n, a in arrays}

    @cached_property
    def num_bytes(self) -> int:
        """Uncompressed size of all arrays."""
        return sum(self.sizes.values())
