"""The byte format of an encoded update, and its table of groups.

Tensors are encoded in groups: a single tensor, or several concatenated into one vector.
The frame (`framing.seal`) contains a table of the groups, followed by their payloads,
ordered by each group's first tensor. For T tensors and G groups of more than one
tensor, the table is::

    varint     T
    varint     G, or G + T + 1 if a list of tied tensors follows (see `tied`)
    bits       ceil(log2(G + 1)) bits per untied tensor: 0 if it is encoded alone,
               g if it is in group g

A group that is larger than a shard is written as several groups.
"""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from types import MappingProxyType

import numpy as np

from ..codecs.numbers import pack_mask, unpack_mask, write_varint
from ..errors import WireError
from ..wire.framing import Reader
from .groups import (
    Group,
)
from .tied import read_tied, write_tied

MAX_TENSORS = 1 << 16


def write_group_table(
    groups: Sequence[Group],
    names: Sequence[str],
    tied: Mapping[str, str] = MappingProxyType({}),
) -> bytes:
    """Serialize the table that says which tensors are grouped, and which are tied."""
    merged = [g.names for g in groups if len(g.names) > 1]
    group_ids = {name: i for i, group in enumerate(merged, 1) for name in group}
    width = len(merged).bit_length()
    sent = [name for name in names if name not in tied]
    flags = [group_ids.get(name, 0) >> bit & 1 for name in sent for bit in range(width)]
    head = write_varint(len(names))
    if tied:
        head += write_varint(len(merged) + len(names) + 1) + write_tied(names, tied)
    else:
        head += write_varint(len(merged))
    return head + pack_mask(np.array(flags, dtype=np.bool_))


def read_group_table(
    reader: Reader, names: tuple[str, ...]
) -> tuple[Sequence[tuple[str, ...]], dict[str, str]]:
    """Read the tensor names of each group, ordered by the groups' first tensors.

    Also returns the tied tensors, each mapped to the identical tensor that was sent.

    Raises
    ------
    WireError
        If the table is corrupted, or is for a different number of tensors.
    """
    count = reader.varint(MAX_TENSORS, "the number of tensors")
    if count != len(names):
        msg = (
            f"model: expected {len(names)} tensors, found {count}; the server and the "
            "clients must use the same model"
        )
        raise WireError(msg)
    total, tied = reader.varint(2 * len(names) + 1, "the number of merged vectors"), {}
    if total > len(names):
        total -= len(names) + 1
        tied = read_tied(reader, names)
        names = tuple(name for name in names if name not in tied)
    width = total.bit_length()
    return _parse_group_flags(
        reader.take((len(names) * width + 7) // 8), total, names
    ), tied


# Cached, since the replies of a round have the same table.
@lru_cache(maxsize=16)
def _parse_group_flags(
    packed: bytes, total: int, names: tuple[str, ...]
) -> Sequence[tuple[str, ...]]:
    width = total.bit_length()
    flags = unpack_mask(packed, len(names) * width).tolist()
    merged: dict[int, list[str]] = {}
    order: list[list[str]] = []
    for i, name in enumerate(names):
        own = flags[i * width : (i + 1) * width]
        group_id = sum(flag << bit for bit, flag in enumerate(own))
        if group_id in merged:
            merged[group_id].append(name)
            continue
        order.append([name])
        if group_id:
            merged[group_id] = order[-1]
    if max(merged, default=0) > total:
        msg = (
            f"model: expected at most {total} merged vectors, found vector "
            f"{max(merged)}; the message is corrupted"
        )
        raise WireError(msg)
    return tuple(map(tuple, order))
