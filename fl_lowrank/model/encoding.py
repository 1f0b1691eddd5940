"""The byte format of an encoded update, and the functions that write and read it.

Tensors are encoded in groups: a single tensor, or several concatenated into one vector.
The frame (`framing.seal`) contains a table of the groups, followed by their payloads,
ordered by each group's first tensor. For T tensors and G groups of more than one
tensor, the table is::

    varint     T
    varint     G, or G + T + 1 if a list of tied tensors follows (see `tied`)
    bits       ceil(log2(G + 1)) bits per untied tensor: 0 if it is encoded alone,
               g if it is in group g
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from operator import truediv
from types import MappingProxyType

import numpy as np
import torch
from torch import Tensor

from .. import decoders
from ..codecs.numbers import pack_mask, unpack_mask, write_varint
from ..compressors.allocation.waterfill import STEP, Waterfill
from ..compressors.sparse.topk import TopK, empty_payload
from ..default_device import cpu_by_default
from ..errors import CompressionError, InputError, SettingError, WireError
from ..parallel import map_in_threads
from ..rng import Rng
from ..types import (
    Compressor,
    Importance,
    Kind,
    Payload,
    Shape,
    State,
    check_input,
)
from ..wire.framing import Buffer, Reader, open_sealed, seal
from ..wire.payloads import (
    Later,
    Layout,
    TensorLayout,
    layout_of,
    pack_body_parts,
    skip_body,
    unpack_body,
)
from .tied import read_tied, write_tied

MAX_TENSORS = 1 << 16
#: Marks a group of all-zero tensors, which gets an empty payload without being encoded.
ALL_ZERO = TopK(k=1)
_SCALE_GAP = 10.0  # ratio of root mean squares; typical networks have gaps of up to 4
_ZERO_PROBE_ENTRIES = 64  # entries checked first when testing for an all-zero tensor


@dataclass(frozen=True)
class Group:
    """Tensors that are encoded together, and their compressor.

    ``is_common`` is True if all clients may share the compressor's quantization step;
    see `ModelCodec.common`.
    """

    names: tuple[str, ...]
    compressor: Compressor
    layout: TensorLayout
    is_common: bool = False

    @cached_property
    def state_shapes(self) -> dict[str, Shape]:
        """Names and shapes of the tensors in the compressor's state."""
        state = self.compressor.init(self.layout.shape)
        return {key: tuple(x.shape) for key, x in state.items()}

    @cached_property
    def importance(self) -> Importance | None:
        """The state keys of the compressor's importance weights, or None.

        Raises
        ------
        SettingError
            If a compressor that needs weights is nested in one that transforms the
            entries.
        """
        importance = self.compressor.importance(self.layout.shape)
        weights = Importance().weights
        names = {k for k in self.state_shapes if k.rpartition(".")[2] == weights}
        if names != ({importance.weights} if importance else set()):
            msg = (
                f"tensor {self.names[0]!r}: importance weights are of no use inside "
                f"{self.compressor}, which transforms the entries; use md_... itself, "
                "or on the left of >>"
            )
            raise SettingError(msg)
        return importance


def concatenated_layout(names: Sequence[str], layout: Layout) -> TensorLayout:
    """Return the layout of a single tensor, or of the concatenation of several."""
    first = layout[names[0]]
    if len(names) == 1:
        return first
    if any(layout[name].dtype != first.dtype for name in names):
        msg = f"model: {names[0]!r} is merged with tensors of another dtype"
        raise WireError(msg)
    return TensorLayout((sum(layout[name].numel for name in names),), first.dtype)


def regroup_special_tensors(
    groups: Sequence[Group], special: Mapping[str, Compressor], layout: Layout
) -> list[Group]:
    """Move the tensors in ``special`` to new groups, one per compressor and dtype."""
    moved: dict[tuple[Compressor, torch.dtype], list[str]] = {}
    result = []
    for group in groups:
        staying = tuple(name for name in group.names if name not in special)
        if staying:
            joint = concatenated_layout(staying, layout)
            result.append(replace(group, names=staying, layout=joint))
        for name in group.names:
            if name in special:
                moved.setdefault((special[name], layout[name].dtype), []).append(name)
    order = {name: i for i, name in enumerate(layout)}
    for (compressor, _), names in moved.items():
        names.sort(key=order.__getitem__)
        result.append(
            Group(tuple(names), compressor, concatenated_layout(names, layout))
        )
    return result


def split_groups_by_scale(
    groups: Iterable[Group], update: Mapping[str, Tensor]
) -> Iterator[Group]:
    """Split groups with a shared step where the scales of their tensors have a gap.

    In a typical network, the root mean squares of the tensors cover their range without
    large gaps. A gap indicates a different kind of data, such as counts next to
    weights. A step suited to the larger values would round all the others to zero.
    """
    for group in groups:
        names = [n for n in group.names if update[n].numel()]
        if not group.is_common or len(names) < 2:
            yield group
            continue
        norms = [torch.linalg.vector_norm(update[name]) for name in names]
        counts = [update[name].numel() ** 0.5 for name in names]
        norms = torch.stack(norms).tolist()  # a single device-to-host transfer
        sizes = dict(zip(names, map(truediv, norms, counts), strict=True))
        parts, last = list[set[str]](), 0.0
        for name in sorted(names, key=sizes.__getitem__):
            if not parts or sizes[name] > _SCALE_GAP * last:
                parts.append(set())
            parts[-1].add(name)
            last = sizes[name]
        parts[0] |= {*group.names} - {*names}
        divided = []
        for part in parts:
            own = tuple(name for name in group.names if name in part)
            layout = layout_of({name: update[name] for name in own})
            divided.append(
                replace(group, names=own, layout=concatenated_layout(own, layout))
            )
        largest = max(divided, key=lambda part: part.layout.numel)
        for one in divided:
            used = one.compressor
            if isinstance(used, Waterfill) and used.overall and used.bytes:
                # Only the largest part adjusts its step to meet its share of the size
                # target.
                size = round(used.bytes * one.layout.numel / group.layout.numel)
                used = replace(used, bytes=max(size, 1) if one is largest else None)
                one = replace(one, compressor=used)
            yield one


def find_zero_tensors(update: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the floating-point tensors that are entirely zero."""
    names = [n for n, x in update.items() if x.is_floating_point() and x.numel() > 0]
    for most in (
        _ZERO_PROBE_ENTRIES,
        None,
    ):  # the first few entries rule out most tensors
        nonzero = [update[name].reshape(-1)[:most].any() for name in names]
        # Transfer all flags at once, since each transfer synchronizes a GPU.
        flags = torch.stack(nonzero).tolist() if nonzero else []
        names = [name for name, flag in zip(names, flags, strict=True) if not flag]
    return names


@dataclass(frozen=True)
class Distortion:
    """The compression error and step of an update; unrelated to the training loss.

    Each value is a mean over the groups with a shared step, weighted by their sizes.

    Attributes
    ----------
    nmse : float
        The normalized squared error.
    overall : float
        The quantization step relative to the update's root mean square; 0 if the
        compressor neither searched for nor adjusted its step.
    step : float
        The step in the units of the update; 0 if the server supplied the step.
    """

    nmse: float = 0.0
    overall: float = 0.0
    step: float = 0.0


class Encoded(tuple[bytes, State]):
    """An encoded update: a tuple of its bytes and the compressors' new state.

    Attributes
    ----------
    parts : sequence of tuple
        Each group of tensors, including the compressor that was used, and its payload.
    tied : Mapping
        Maps each tied tensor to the identical tensor that is sent in its place.
    """

    parts: Sequence[tuple[Group, Payload]]
    tied: Mapping[str, str]

    def __new__(
        cls,
        data: bytes,
        state: State,
        parts: Sequence[tuple[Group, Payload]],
        tied: Mapping[str, str],
    ) -> Encoded:
        """Create the result from the output of `UpdateWriter`."""
        encoded = super().__new__(cls, (data, state))
        encoded.parts, encoded.tied = parts, tied
        return encoded

    def __reduce__(self) -> tuple[type, tuple[tuple[bytes, State]]]:
        """Pickle and copy only the tuple, since the payloads may be far larger."""
        data, state = self
        return tuple, ((data, state),)

    def reconstruct(self, layout: Layout, *, alone: bool = False) -> dict[str, Tensor]:
        """Reconstruct the update as the receiver would, without parsing the bytes.

        See `read_update` for ``alone``. Do not modify the result in place: lossless
        tensors may share memory with the encoded update.
        """
        parts = ((group.names, payload) for group, payload in self.parts)
        return _decode_groups(parts, layout, self.tied, alone)

    def measure_distortion(self, update: Mapping[str, Tensor]) -> Distortion:
        """Measure the compression error and the step of the groups with a shared step.

        The reconstruction is nearly an orthogonal projection, so the squared error is
        computed as the difference of the squared norms.
        """
        losses, (_, state) = list[tuple[int, Distortion]](), self
        for group, payload in self.parts:
            if not group.is_common:
                continue
            norms = [torch.linalg.vector_norm(update[name]) for name in group.names]
            whole = float(torch.stack(norms).to(torch.float64).square().sum())
            if 0.0 < whole < math.inf:
                sent = decoders.addend(payload).squared_norm()
                step = float(state.get(f"{group.names[0]}/{STEP}", 0.0))
                overall = step / math.sqrt(whole / payload.numel)
                used = group.compressor
                is_found = isinstance(used, Waterfill) and used.searches
                nmse = min(max(1.0 - sent / whole, 0.0), 1.0)
                loss = Distortion(nmse, overall, step if is_found else 0.0)
                losses.append((payload.numel, loss))
        total = sum(numel for numel, _ in losses) or 1
        # Groups that used the server's step unchanged do not report a step.
        stepped = sum(numel for numel, own in losses if own.overall) or 1
        return Distortion(
            sum(numel / total * own.nmse for numel, own in losses),
            sum(numel / stepped * own.overall for numel, own in losses),
            sum(numel / stepped * own.step for numel, own in losses),
        )


@dataclass
class UpdateWriter:
    """Encodes one update, caching each group so that retries can reuse it.

    Attributes
    ----------
    update : Mapping[str, Tensor]
        Tensors by name, in model order.
    state : State
        State of the compressors.
    rng : Rng
        Random stream; each group uses a separate child stream.
    protocol_version : int
        Protocol version of the receiver; see `ModelCodec`.
    tied : Mapping
        Maps each tied tensor to the identical tensor that is sent in its place.
    """

    update: Mapping[str, Tensor]
    state: State
    rng: Rng
    protocol_version: int
    tied: Mapping[str, str] = field(default_factory=dict)
    _table_bytes: int = 0
    _cache: dict[Group, tuple[list[bytes], State, Payload]] = field(
        default_factory=dict
    )

    def write(self, groups: Sequence[Group]) -> Encoded:
        """Encode the groups into one message, ordered by their first tensors."""
        order = {name: i for i, name in enumerate(self.update)}
        groups = sorted(groups, key=lambda group: order[group.names[0]])
        largest = max((g.layout.numel for g in groups), default=0) * 8
        written, after = (
            [write_group_table(groups, list(self.update), self.tied)],
            State(),
        )
        self._table_bytes = len(written[0])
        parts, encoded = [], map_in_threads(self._encode, groups, largest)
        for group, (body, state, payload) in zip(groups, encoded, strict=True):
            written += body
            after |= state
            parts.append((group, payload))
        return Encoded(seal(*written), after, parts, self.tied)

    def _encode(self, group: Group) -> tuple[list[bytes], State, Payload]:
        """Return a group's serialized parts, new compressor state and payload.

        A group that was already encoded is returned from the cache.
        """
        if group in self._cache:
            return self._cache[group]
        first, *_ = group.names
        if group.compressor is ALL_ZERO:
            payload = empty_payload(group.layout)
            # All-zero tensors keep their compressor state unchanged.
            after = {
                key: x
                for key, x in self.state.items()
                if key.rpartition("/")[0] in group.names
            }
        else:
            # A schedule can change the compressor between rounds. Discard state that
            # belongs to another compressor, or has different shapes.
            places = {key: f"{first}/{key}" for key in group.state_shapes}
            before = {k: self.state[v] for k, v in places.items() if v in self.state}
            if {k: tuple(x.shape) for k, x in before.items()} != group.state_shapes:
                before = {}
            tensors, rng = [self.update[n] for n in group.names], self.rng.child(first)
            used = group.compressor
            if isinstance(used, Waterfill) and used.searches and used.bytes:
                # The size target applies to the entire message, including the table.
                used = replace(used, bytes=max(used.bytes - self._table_bytes, 1))
            try:
                payload, state = used.encode_all(tensors, before, rng)
            except CompressionError as error:
                if isinstance(error, InputError):
                    raise_for_invalid_tensor(
                        group.compressor.name, self.update, group.names
                    )
                prefix_error_with_tensor_name(error, first)
                raise
            after = {f"{first}/{key}": x for key, x in state.items()}
        parts = pack_body_parts(payload, self.protocol_version)
        self._cache[group] = parts, after, payload
        return self._cache[group]


def raise_for_invalid_tensor(
    who: str, update: Mapping[str, Tensor], names: Sequence[str]
) -> None:
    """Raise an `InputError` that names the first invalid tensor, if there is one.

    Called only after a group has failed, since each check synchronizes a GPU.
    """
    for name in names:
        try:
            check_input(who, update[name])
        except InputError as error:
            prefix_error_with_tensor_name(error, name)
            raise


def read_payloads(
    data: Buffer,
    layout: Layout,
    later: list[Later] | None = None,
    tied: dict[str, str] | None = None,
) -> Iterator[tuple[tuple[str, ...], Payload]]:
    """Yield the tensor names and the payload of each group of an encoded update.

    If ``later`` is a list, index sets are appended to it for deferred decoding. If
    ``tied`` is a dict, it is filled with the tied tensors, which have no payload.
    """
    reader = open_sealed(data)
    table, equal = read_group_table(reader, tuple(layout))
    for name, first in equal.items():
        if layout[name] != layout[first]:
            msg = (
                f"model: {name!r} cannot equal {first!r}, which has a different shape "
                "or dtype"
            )
            raise WireError(msg)
    if tied is not None:
        tied.update(equal)
    for members in table:
        expect = concatenated_layout(members, layout)
        try:
            payload = unpack_body(reader, decoders.KINDS, expect, later=later)
        except WireError as error:
            prefix_error_with_tensor_name(error, members[0])
            raise
        yield members, payload
    reader.finish()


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
    _, equal = read_group_table(open_sealed(data), tuple(names))
    sizes = {
        members: size for members, _, size in read_group_kinds_and_sizes(data, names)
    }
    return sizes | {(first, name): 0 for name, first in equal.items()}


def read_group_kinds_and_sizes(
    data: Buffer, names: Sequence[str]
) -> Iterator[tuple[tuple[str, ...], Kind, int]]:
    """Yield the tensor names, payload kind and size in bytes of each group."""
    reader = open_sealed(data)
    table, _ = read_group_table(reader, tuple(names))
    for members in table:
        before = reader.left
        kind = skip_body(reader, decoders.KINDS)
        yield members, kind, before - reader.left
    reader.finish()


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
    tied = dict[str, str]()
    return _decode_groups(read_payloads(data, layout, tied=tied), layout, tied, alone)


def _decode_groups(
    parts: Iterable[tuple[Sequence[str], Payload]],
    layout: Layout,
    tied: Mapping[str, str],
    alone: bool,
) -> dict[str, Tensor]:
    """Decode payloads into named tensors; iterating ``parts`` may fill ``tied``."""
    out: dict[str, Tensor] = dict.fromkeys(layout, torch.empty(0))
    decode = decoders.decode_alone if alone else decoders.decode
    for names, payload in parts:
        try:
            parts = decode(payload).reshape(-1)
        except CompressionError as error:
            prefix_error_with_tensor_name(error, names[0])
            raise
        sizes = [layout[name].numel for name in names]
        for name, part in zip(names, torch.split(parts, sizes), strict=True):
            out[name] = part.reshape(layout[name].shape)
    return out | {name: out[first].clone() for name, first in tied.items()}


def write_group_table(
    groups: Sequence[Group],
    names: Sequence[str],
    tied: Mapping[str, str] = MappingProxyType({}),
) -> bytes:
    """Serialize the table that says which tensors are grouped, and which are tied."""
    merged = [g.names for g in groups if len(g.names) > 1]
    number = {name: i for i, group in enumerate(merged, 1) for name in group}
    width = len(merged).bit_length()
    sent = [name for name in names if name not in tied]
    flags = [number.get(name, 0) >> bit & 1 for name in sent for bit in range(width)]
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
        number = sum(flag << bit for bit, flag in enumerate(own))
        if number in merged:
            merged[number].append(name)
            continue
        order.append([name])
        if number:
            merged[number] = order[-1]
    if max(merged, default=0) > total:
        msg = (
            f"model: expected at most {total} merged vectors, found vector "
            f"{max(merged)}; the message is corrupted"
        )
        raise WireError(msg)
    return tuple(map(tuple, order))


def prefix_error_with_tensor_name(error: CompressionError, name: str) -> None:
    """Prefix the message of an error with the name of a tensor.

    The error is modified in place, to preserve any other attributes that it has.
    """
    error.args = (f"tensor {name!r}: {error}",)
