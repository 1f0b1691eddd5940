"""The byte format of an encoded update, and the functions that write and read it.

Tensors are encoded in groups: a single tensor, or several concatenated into one vector.
The frame (`framing.seal`) contains a table of the groups, followed by their payloads,
ordered by each group's first tensor. For T tensors and G groups of more than one
tensor, the table is::

    varint     T
    varint     G, or G + T + 1 if a list of tied tensors follows (see `tied`)
    bits       ceil(log2(G + 1)) bits per untied tensor: 0 if it is encoded alone,
               g if it is in group g

A group that is larger than a shard is written as several groups, which any release can
read.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache, partial
from itertools import chain
from types import MappingProxyType
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from ..codecs.numbers import pack_mask, unpack_mask, write_varint
from ..compressors import decoders
from ..compressors.allocation.bit_limit import compute_byte_limit, reaches_limit
from ..compressors.allocation.joint_quantizer import JointQuantizer
from ..compressors.allocation.rate_control import RateControl
from ..compressors.allocation.waterfill import (
    STEP,
    Waterfill,
    encode_shards,
    read_number,
)
from ..compressors.combinators.then import sub_state
from ..compressors.dense import Identity
from ..compressors.sparse.topk import TopK, empty_payload
from ..errors import CompressionError, InputError, SettingError, WireError
from ..protocol_versions import CLASSED, CORRECTIONS, TIED
from ..rng import Rng
from ..runtime.default_device import cpu_by_default
from ..runtime.parallel import map_in_threads
from ..types import (
    Compressor,
    Importance,
    Payload,
    Shape,
    State,
    check_input,
)
from ..wire.framing import CHECKSUM_SIZE, Buffer, Reader, open_sealed, seal
from ..wire.payloads import (
    Layout,
    TensorLayout,
    layout_of,
    num_bytes,
    pack_body_parts,
    skip_body,
)
from .lazy import TensorStore
from .palette import Palette
from .parts import (
    Part,
    SplitUpdate,
    naming_tensor,
    prefix_error_with_tensor_name,
    store_payload,
)
from .shards import (
    Progress,
    exceeds_shard,
    limit_shards_in_progress,
    map_shards,
    split_into_shards,
    track_progress,
)
from .tied import read_tied, write_tied

MAX_TENSORS = 1 << 16
#: Marks a group of all-zero tensors, which gets an empty payload without being encoded.
ALL_ZERO = TopK(k=1)
_SCALE_GAP = 10.0  # ratio of root mean squares; typical networks have gaps of up to 4


@dataclass(frozen=True)
class Group:
    """Tensors that are encoded together, and their compressor.

    ``shares_step`` is True if all clients may share the compressor's quantization step;
    see `ModelCodec.shared_compressor`. `ModelCodec.with_bit_limit` sets ``max_bits``.
    """

    names: tuple[str, ...]
    compressor: Compressor
    layout: TensorLayout
    shares_step: bool = False
    max_bits: float | None = None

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
    """Move the tensors in ``special`` to new groups, which are joint if possible."""
    moved: dict[tuple[Compressor, torch.dtype, str], list[str]] = {}
    result = []
    for group in groups:
        staying = tuple(name for name in group.names if name not in special)
        if staying:
            joint = concatenated_layout(staying, layout)
            result.append(replace(group, names=staying, layout=joint))
        for name in group.names:
            if name in special:
                used = special[name]
                alone = "" if used.elementwise or used is ALL_ZERO else name
                moved.setdefault((used, layout[name].dtype, alone), []).append(name)
    order = {name: i for i, name in enumerate(layout)}
    for (compressor, *_), names in moved.items():
        names.sort(key=order.__getitem__)
        result.append(
            Group(tuple(names), compressor, concatenated_layout(names, layout))
        )
    return result


def split_groups_by_scale(
    groups: Iterable[Group], layout: Layout, norms: Mapping[str, float]
) -> Iterator[Group]:
    """Split groups with a shared step where the scales of their tensors have a gap.

    In a typical network, the root mean squares of the tensors cover their range without
    large gaps. A gap indicates a different kind of data, such as counts next to
    weights. A step suited to the larger values would round all the others to zero.
    """
    for group in groups:
        names = [n for n in group.names if layout[n].numel and n in norms]
        if not group.shares_step or len(names) < 2:
            yield group
            continue
        sizes = {name: norms[name] / layout[name].numel ** 0.5 for name in names}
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


def split_independent_groups(
    groups: Iterable[Group], layout: Layout
) -> Iterator[Group]:
    """Split large groups into shards if their tensors need no common decision."""
    for group in groups:
        used = group.compressor
        is_relative = isinstance(used, Waterfill) and used.relative is not None
        if is_relative or used.elementwise or used is ALL_ZERO:
            yield from _shards_of(group, layout)
        else:
            yield group


def _shards_of(
    group: Group, layout: Layout, originals: Collection[str] = ()
) -> list[Group]:
    """Return one group for each shard of a group's tensors.

    The ``originals`` of tied tensors are kept apart, since they are decoded twice.
    """
    if len(group.names) == 1 or not exceeds_shard({"": group.layout}):
        return [group]
    return [
        replace(group, names=names, layout=concatenated_layout(names, layout))
        for is_original in (False, True)
        for names in split_into_shards(
            (n for n in group.names if (n in originals) == is_original), layout
        )
    ]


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


class EncodedGroup(NamedTuple):
    """A group with the parts of its shards, and the new state of its compressor."""

    group: Group
    parts: Sequence[Part]
    state: State


class Encoded(tuple[bytes, State]):
    """An encoded update: a tuple of its bytes and the compressors' new state.

    Attributes
    ----------
    groups : sequence of EncodedGroup
        Each group of tensors, including the compressor that was used.
    tied : Mapping
        Maps each tied tensor to the identical tensor that is sent in its place.
    norms : Mapping
        The norms of the tensors, if a `Waterfill` is among the compressors.
    """

    groups: Sequence[EncodedGroup]
    tied: Mapping[str, str]
    norms: Mapping[str, float]

    def __new__(
        cls,
        data: bytes,
        groups: Sequence[EncodedGroup],
        tied: Mapping[str, str],
        norms: Mapping[str, float],
    ) -> Encoded:
        """Create the result from the output of `UpdateWriter`."""
        state = {key: x for group in groups for key, x in group.state.items()}
        encoded = super().__new__(cls, (data, state))
        encoded.groups, encoded.tied, encoded.norms = groups, tied, norms
        return encoded

    def __reduce__(self) -> tuple[type, tuple[tuple[bytes, State]]]:
        """Pickle and copy only the tuple, since the payloads may be far larger."""
        data, state = self
        return tuple, ((data, state),)

    @property
    def parts(self) -> list[tuple[Group, Payload]]:
        """Each payload, with its tensors and the compressor that was used."""
        return [
            (replace(group, names=part.names, layout=part.layout), part.payload())
            for group, parts, _ in self.groups
            for part in parts
        ]

    @property
    def squared_norm(self) -> float:
        """The squared norm of the update, if `norms` are known."""
        return sum(norm * norm for norm in self.norms.values())

    def reaches_bit_limit(self, max_bits: float) -> bool:
        """Return whether a group with a shared step is at its bit limit or above it."""
        return any(
            reaches_limit(sum(len(p.body) for p in parts), max_bits, group.layout.numel)
            for group, parts, _ in self.groups
            if group.shares_step
        )

    def on_cpu(self) -> Encoded:
        """Return the same update without any tensor on a GPU."""
        groups = [
            EncodedGroup(group, parts, {key: x.cpu() for key, x in state.items()})
            for group, parts, state in self.groups
        ]
        return Encoded(self[0], groups, self.tied, self.norms)

    def iter_tensors(
        self, layout: Layout, *, alone: bool = False
    ) -> Iterator[tuple[str, Tensor]]:
        """Yield the update as the receiver would decode it; see `iter_update`.

        Do not modify the tensors in place: lossless ones may share memory with the
        encoded update.
        """
        # The sender's parts load their payloads, so the iterator need not hold bytes.
        parts = [replace(part, body=b"") for part in self.split(layout).parts]
        return SplitUpdate(layout, parts, self.tied).iter_tensors(alone=alone)

    def split(self, layout: Layout) -> SplitUpdate:
        """Return the update's parts, without parsing its bytes."""
        parts = [part for group in self.groups for part in group.parts]
        return SplitUpdate(layout, parts, self.tied)

    def reconstruct(self, layout: Layout, *, alone: bool = False) -> dict[str, Tensor]:
        """Return all tensors of `iter_tensors`, in the order of the layout."""
        tensors = dict(self.iter_tensors(layout, alone=alone))
        return {name: tensors[name] for name in layout}

    def _measure_sent_energy(self, part: Part) -> float:
        """Return the squared norm of a part's tensors, minus the squared error."""
        if part.nmse is None:
            return decoders.addend(part.payload()).squared_norm()
        return (1.0 - part.nmse) * sum(self.norms[name] ** 2 for name in part.names)

    def measure_distortion(self) -> Distortion:
        """Measure the compression error and the step of the groups with a shared step.

        Where the encoder has not measured the error, it is the difference of the
        squared norms, since the reconstruction is nearly an orthogonal projection.
        """
        losses = list[tuple[int, Distortion]]()
        for group, parts, state in self.groups:
            if not group.shares_step:
                continue
            norms = [self.norms[name] for name in group.names]
            whole = float(torch.tensor(norms, dtype=torch.float64).square().sum())
            if 0.0 < whole < math.inf:
                sent = sum(map(self._measure_sent_energy, parts))
                step = float(state.get(f"{group.names[0]}/{STEP}", 0.0))
                overall = step / math.sqrt(whole / group.layout.numel)
                used = group.compressor
                is_found = isinstance(used, Waterfill) and used.searches
                nmse = min(max(1.0 - sent / whole, 0.0), 1.0)
                loss = Distortion(nmse, overall, step if is_found else 0.0)
                losses.append((group.layout.numel, loss))
        total = sum(numel for numel, _ in losses) or 1
        # Groups that used the server's step unchanged do not report a step.
        stepped = sum(numel for numel, own in losses if own.overall) or 1
        return Distortion(
            sum(numel / total * own.nmse for numel, own in losses),
            sum(numel / stepped * own.overall for numel, own in losses),
            sum(numel / stepped * own.step for numel, own in losses),
        )


class UpdateWriter:
    """Encodes one update, caching each group so that retries can reuse it.

    Parameters
    ----------
    update : Mapping[str, Tensor]
        Tensors by name, in model order. They are read one shard at a time.
    state : State
        State of the compressors.
    rng : Rng
        Random stream; each group uses a separate child stream.
    protocol_version : int
        Protocol version of the receiver; see `ModelCodec`.
    tied : Mapping
        Maps each tied tensor to the identical tensor that is sent in its place.
    norms : Mapping
        The norms of the tensors that `Waterfill` compresses.
    """

    def __init__(
        self,
        update: Mapping[str, Tensor],
        state: State,
        rng: Rng,
        protocol_version: int,
        tied: Mapping[str, str],
        norms: Mapping[str, float],
    ) -> None:
        self.update, self.protocol_version = update, protocol_version
        self._state, self._rng, self._tied, self._norms = state, rng, tied, norms
        self._layout = layout_of(update)
        self._is_large = exceeds_shard(self._layout)
        self._store = TensorStore(self._layout)
        self._table_bytes = 0
        self._cache = dict[Group, EncodedGroup]()

    def write(self, groups: Sequence[Group]) -> Encoded:
        """Encode the groups into one message, ordered by their first tensors."""
        order = {name: i for i, name in enumerate(self._layout)}
        groups = sorted(groups, key=lambda group: order[group.names[0]])
        shards = {group: [group] for group in groups}
        new = [group for group in groups if group not in self._cache]
        if self._is_large:
            for group in groups:
                if isinstance(group.compressor, Waterfill):
                    shards[group] = _shards_of(
                        group, self._layout, {*self._tied.values()}
                    )
        every = sorted(chain(*shards.values()), key=lambda g: order[g.names[0]])
        table = write_group_table(every, list(self._layout), self._tied)
        self._table_bytes = len(table)
        single = [group for group in new if len(shards[group]) == 1]
        sizes = [group.layout.numel for group in single]
        most = limit_shards_in_progress(num_bytes(self._layout))
        encoded = map_in_threads(self._encode, single, 8 * max(sizes, default=0), most)
        if self._is_large:
            encoded = track_progress("encoding", encoded, sizes)
        self._cache.update((result.group, result) for result in encoded)
        for group in new:
            if len(shards[group]) > 1:
                self._cache[group] = self._encode_shards(group, shards[group])
        done = [self._cache[group] for group in groups]
        bodies = {part.names: part.body for group in done for part in group.parts}
        data = seal(table, *(bodies[shard.names] for shard in every))
        return Encoded(data, done, self._tied, self._norms)

    def _encode(self, group: Group) -> EncodedGroup:
        """Encode a group as one payload."""
        first, *_ = group.names
        if isinstance(group.compressor, Waterfill) and not group.compressor.relative:
            return self._encode_shards(group, [group])
        if group.compressor is ALL_ZERO:
            payload = empty_payload(group.layout)
            # All-zero tensors keep their compressor state unchanged.
            after = {
                key: x
                for key, x in self._state.items()
                if key.rpartition("/")[0] in group.names
            }
        else:
            # A schedule can change the compressor between rounds. Discard state that
            # belongs to another compressor, or has different shapes.
            places = {key: f"{first}/{key}" for key in group.state_shapes}
            before = {k: self._state[v] for k, v in places.items() if v in self._state}
            if {k: tuple(x.shape) for k, x in before.items()} != group.state_shapes:
                before = {}
            used, rng = group.compressor, self._rng.child(first)
            if type(used) is Identity and self.protocol_version >= CORRECTIONS:
                used = Palette()
            tensors = [self.update[name] for name in group.names]
            try:
                payload, state = used.encode_all(tensors, before, rng)
            except CompressionError as error:
                self._name_invalid_tensor(error, group)
                raise
            after = {f"{first}/{key}": x for key, x in state.items()}
        return EncodedGroup(group, [self._serialize(group, payload)], after)

    def _encode_shards(self, group: Group, shards: Sequence[Group]) -> EncodedGroup:
        """Encode a `Waterfill` group as one payload for each shard."""
        used, prefix = group.compressor, f"{group.names[0]}/"
        assert isinstance(used, Waterfill)
        if used.searches and used.bytes:  # this size applies to the entire message
            used = replace(used, bytes=max(used.bytes - self._table_bytes, 1))
        known = sub_state(self._state, prefix)
        state = {key: known[key] for key in group.state_shapes if key in known}
        map_all = partial(map_shards, model_bytes=num_bytes({"": group.layout}))
        progress, written = Progress("encoding", group.layout.numel), set[int]()
        # Planning for the last step at once saves loading a shard again.
        step = read_number(state, STEP) if len(shards) > 1 else 0.0
        # When they set the step, older servers do not count the bytes of a sum.
        counts_sums = self.protocol_version >= (TIED if used.overall else CLASSED)

        def analyze(shard: Group) -> JointQuantizer:
            return JointQuantizer(
                lambda: [self.update[name] for name in shard.names],
                step,
                allows_sum=used.searches or counts_sums,
            )

        def write(i: int, payload: Payload) -> tuple[Part, int]:
            part = self._serialize(shards[i], payload)
            if i in written:  # encoding a shard again is work that was not planned
                progress.extend(part.layout.numel)
            written.add(i)
            progress.advance(part.layout.numel)
            return part, len(part.body) + (0 if i else len(seal()))

        try:
            control = RateControl([*map_all(analyze, shards)], write, map_all)
        except CompressionError as error:
            self._name_invalid_tensor(error, group)
            raise
        limit = None
        if group.max_bits is not None:
            limit = compute_byte_limit(group.max_bits, group.layout.numel)
        state = encode_shards(used, control, state, limit)
        state = {prefix + key: x for key, x in state.items()}
        parts = [replace(x.written, nmse=x.nmse) for x in control.results.values()]
        return EncodedGroup(group, parts, state)

    def _serialize(self, group: Group, payload: Payload) -> Part:
        """Serialize a payload, and keep it for the sender to decode."""
        body = b"".join(pack_body_parts(payload, self.protocol_version))
        load = store_payload(payload, self._store)
        return Part(group.names, group.layout, payload.kind, body, load)

    def _name_invalid_tensor(self, error: CompressionError, group: Group) -> None:
        """Raise for a group's invalid tensor, or else name its first in the error."""
        if isinstance(error, InputError):
            raise_for_invalid_tensor(group.compressor.name, self.update, group.names)
        prefix_error_with_tensor_name(error, group.names[0])


def raise_for_invalid_tensor(
    who: str, update: Mapping[str, Tensor], names: Sequence[str]
) -> None:
    """Raise an `InputError` that names the first invalid tensor, if there is one.

    Called only after a group has failed, since each check synchronizes a GPU.
    """
    for name in names:
        with naming_tensor(name):
            check_input(who, update[name])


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
