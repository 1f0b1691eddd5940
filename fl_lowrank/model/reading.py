"""Reads an encoded update; `group_table` describes the format."""

from collections.abc import Iterator, Sequence

from torch import Tensor

from ..compressors import decoders
from ..errors import WireError
from ..runtime.default_device import cpu_by_default
from ..types import (
    Payload,
)
from ..wire.framing import CHECKSUM_SIZE, Buffer, open_sealed
from ..wire.payloads import (
    Layout,
    skip_body,
)
from .group_table import read_group_table
from .groups import (
    concatenated_layout,
)
from .parts import (
    Part,
    SplitUpdate,
    naming_tensor,
)


def read_payloads(
    data: Buffer, layout: Layout
) -> Iterator[tuple[tuple[str, ...], Payload]]:
    """Yield the tensor names and the payload of each group of an encoded update."""
    for part in split_update(data, layout).parts:
        with naming_tensor(part.names[0]):
            payload = part.payload()
        yield part.names, payload


def split_update(data: Buffer, layout: Layout) -> SplitUpdate:
    """Split an encoded update into unparsed parts; raise `WireError` if that fails."""
    reader = open_sealed(data)
    table, tied = read_group_table(reader, tuple(layout))
    for name, first in tied.items():
        if layout[name] != layout[first]:
            msg = (
                f"model: {name!r} cannot equal {first!r}, which has a different shape "
                "or dtype"
            )
            raise WireError(msg)
    parts, view = list[Part](), memoryview(data)[:-CHECKSUM_SIZE]
    for members in table:
        expect, begin = concatenated_layout(members, layout), len(view) - reader.left
        with naming_tensor(members[0]):
            kind = skip_body(reader, decoders.KINDS, expect)
        parts.append(Part(members, expect, kind, view[begin : len(view) - reader.left]))
    reader.finish()
    return SplitUpdate(layout, parts, tied)


def read_sizes(data: Buffer, names: Sequence[str]) -> dict[tuple[str, ...], int]:
    """Return the encoded size of each group of tensors in an update.

    The payloads are not decoded. The message's framing is not counted.

    Parameters
    ----------
    data : Buffer
        The encoded update.
    names : sequence of str
        Names of the update's tensors, in order.

    Returns
    -------
    dict
        Size in bytes, keyed by the names of the tensors in each group. A tied tensor is
        listed with its original as ``(original, tied)``, with size 0.

    Raises
    ------
    WireError
        If the bytes are not an update with this number of tensors.
    """
    reader, sizes = open_sealed(data), dict[tuple[str, ...], int]()
    table, tied = read_group_table(reader, tuple(names))
    for members in table:
        before = reader.left
        skip_body(reader, decoders.KINDS)
        sizes[members] = before - reader.left
    reader.finish()
    return sizes | {(first, name): 0 for name, first in tied.items()}


@cpu_by_default()
def read_update(
    data: Buffer, layout: Layout, *, alone: bool = False
) -> dict[str, Tensor]:
    """Decode an update.

    Parameters
    ----------
    data : Buffer
        The encoded update.
    layout : Layout
        Names, shapes and dtypes of its tensors.
    alone : bool
        True if the result need not be bit-identical on other machines. Low-rank
        matrices are then decoded in half the time.

    Raises
    ------
    WireError
        If the bytes are not exactly one update of this layout.
    """
    tensors = dict(iter_update(data, layout, alone=alone))
    return {name: tensors[name] for name in layout}


def iter_update(
    data: Buffer, layout: Layout, *, alone: bool = False
) -> Iterator[tuple[str, Tensor]]:
    """Decode an update one shard at a time, and yield each tensor with its name.

    The order may differ from that of the layout. See `read_update` for the arguments.
    """
    return split_update(data, layout).iter_tensors(alone=alone)
