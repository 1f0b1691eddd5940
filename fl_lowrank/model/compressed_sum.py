"""Streaming aggregation of compressed updates, without a dense copy of each.

Messages are read one at a time, and buffered until they occupy a fraction of the
model's size. The buffered updates are then added together: sketches are summed before
they are decoded, and low-rank factors are stacked into one matrix product.

The updates of a large model are only validated at first. Each shard is summed when it
is read, so the float64 sum of the whole model need never be in RAM.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate, pairwise
from typing import Self, TypeAlias

import torch
from torch import Tensor

from ..codecs.indices import decode_index_sets, decoded_size_bound
from ..compressors import decoders
from ..errors import CompressionError, WireError
from ..numerics.partial_sums import Addend, Dense, Weighted, add_all, merge_addends
from ..runtime.parallel import map_in_threads
from ..runtime.system import allocate_pages
from ..types import Coding, Field, Payload, Tensors
from ..wire.framing import Buffer
from ..wire.payloads import Later, Layout, num_bytes
from .encoding import concatenated_layout, read_parts
from .lazy import provide
from .parts import Part, naming_tensor, prefix_error_with_tensor_name
from .shards import (
    Progress,
    exceeds_shard,
    limit_shards_in_progress,
    map_shards,
    shard_bytes,
    split_into_shards,
)

#: Buffered updates may occupy this fraction of the model's float32 size, or this many
#: bytes if that is more.
_BUFFER_FRACTION = 0.25
_MIN_BUFFER_BYTES = 2**20


@dataclass(frozen=True)
class ParsedUpdate:
    """An update that has been parsed and validated, but not yet added to the sum.

    Attributes
    ----------
    parts : tuple
        For each payload, the names of its tensors and its addend.
    norm : float
        Euclidean norm of the update, excluding any sketches.
    tied : Mapping
        Maps each tied tensor to the identical tensor that was sent in its place.
    """

    parts: tuple[tuple[tuple[str, ...], Addend], ...]
    norm: float
    tied: Mapping[str, str]


@dataclass(frozen=True)
class _Postponed(Addend):
    """A validated part of a large update, whose addend is built when it is added."""

    build: Callable[[], Addend]
    square: float
    model_bytes: int

    @property
    def num_bytes(self) -> int:
        """Return 0, since an early addition would take more RAM, not less."""
        return 0

    def squared_norm(self) -> float:
        """See `Addend`."""
        return self.square

    def scaled(self, factor: float) -> _Postponed:
        """See `Addend`."""
        square = self.square * factor**2
        return replace(self, build=lambda: self.build().scaled(factor), square=square)

    @classmethod
    def add_many(cls, parts: Sequence[tuple[Self, float]], out: Tensor) -> None:
        """Add the parts in batches of about a shard's size."""
        batch, size = list[Weighted](), 0
        most = limit_shards_in_progress(parts[0][0].model_bytes)
        built = map_in_threads(lambda pair: pair[0].build(), parts, out.nbytes, most)
        for addend, (_, weight) in zip(built, parts, strict=True):
            batch.append((addend, weight))
            size += addend.num_bytes
            if size > shard_bytes():
                add_all(merge_addends(batch), out)
                batch, size = [], 0
        add_all(merge_addends(batch), out)


class _ShardBuffers:
    """A zero-initialized float64 vector for each shard, allocated on first use.

    Together they would take twice the memory of a float32 model, so a vector is freed
    when all of its tensors have been released.
    """

    def __init__(self, layout: Layout) -> None:
        #: Each tensor's shard, and its start and end in the shard's vector.
        self._places = dict[str, tuple[int, int, int]]()
        self._sizes, self._unreleased = list[int](), list[set[str]]()
        self._vectors = dict[int, Tensor]()
        for i, names in enumerate(split_into_shards(layout, layout)):
            ends = [0, *accumulate(layout[name].numel for name in names)]
            for name, span in zip(names, pairwise(ends), strict=True):
                self._places[name] = i, *span
            self._sizes.append(ends[-1])
            self._unreleased.append(set(names))

    def are_adjacent(self, names: Sequence[str]) -> bool:
        """Return whether tensors follow each other in one shard."""
        places = (self._places[name] for name in names)
        return all((a[0], a[2]) == b[:2] for a, b in pairwise(places))

    def view(self, *names: str) -> Tensor:
        """Return one flat view of adjacent tensors."""
        (shard, start, _), (*_, end) = self._places[names[0]], self._places[names[-1]]
        if shard not in self._vectors:
            pages = allocate_pages(8 * max(self._sizes[shard], 1))
            self._vectors[shard] = torch.frombuffer(pages, dtype=torch.float64)
        return self._vectors[shard][start:end]

    def release(self, name: str) -> None:
        """Declare that a tensor will not be read again."""
        shard, *_ = self._places[name]
        self._unreleased[shard].discard(name)
        if not self._unreleased[shard]:
            self._vectors.pop(shard, None)


#: The tensor names of a group, its payload, and its index sets that await decoding.
_Body: TypeAlias = tuple[tuple[str, ...], Payload, Sequence[Later]]
#: All groups of a message, and its tied tensors.
_Bodies: TypeAlias = tuple[list[_Body], dict[str, str]]


class UpdateSum:
    """Accumulates a weighted sum of encoded updates in float64.

    Memory use is the float64 sum, plus a quarter of the float32 model for buffered
    updates, plus one dense update for compressors that can only be added densely. If
    the model exceeds a shard, a part of the sum takes memory only between its first
    access and `release_buffer`. Updates with sketches are the exception.

    Parameters
    ----------
    layout : Layout
        Layout of the updates.
    exact : bool
        If True, add the bit-exact decoding of each message. This is required if the
        server's sum must equal the sum of the clients' error-feedback states. If False,
        low-rank factors are multiplied together in float64, and sketches are summed
        before they are decoded.
    norms : bool
        If True, compute the full norm of every update, which requires decoding each
        sketch separately.

    Attributes
    ----------
    release_buffer : callable
        Declares that the sum of a tensor, given by name, will not be read again.
    """

    def __init__(
        self, layout: Layout, *, exact: bool = False, norms: bool = False
    ) -> None:
        self._layout = layout
        self._exact = exact
        self._norms = norms
        self._sums = _ShardBuffers(layout)
        self.release_buffer = self._sums.release
        self._numel = sum(t.numel for t in layout.values())
        self._dense_bytes = 4 * self._numel
        self._max_buffer_bytes = max(
            _MIN_BUFFER_BYTES, int(_BUFFER_FRACTION * self._dense_bytes)
        )
        self._buffer: list[tuple[str, ParsedUpdate, float]] = []
        self._buffer_bytes = 0
        self._failed: dict[str, WireError] = {}
        #: Tensors that were tied in all updates so far, and are summed only once.
        self._tied: Mapping[str, str] | None = None
        self._is_large = exceeds_shard(layout)
        #: The parts that are added on access, and their groups by tensor name.
        self._postponed: dict[tuple[str, ...], list[Weighted]] = {}
        self._groups_of: dict[str, list[tuple[str, ...]]] = {}
        self._parsed_bytes = 0

    def parse_update(self, data: Buffer) -> ParsedUpdate:
        """Parse and validate one update, without adding it to the sum.

        Raises
        ------
        WireError
            If the bytes are not exactly one update of the layout.
        """
        (update,) = self.parse_updates([(data, self._layout)])
        if isinstance(update, CompressionError):
            raise update
        return update

    def parse_updates(
        self, messages: Iterable[tuple[Buffer, Layout]]
    ) -> Iterator[ParsedUpdate | CompressionError]:
        """Parse updates in order, decoding the index sets of several in one batch.

        Each message comes with its layout, which may omit some of the tensors. Messages
        are read ahead until they occupy a fraction of the model's size.

        Yields
        ------
        ParsedUpdate or CompressionError
            For each message, what `parse_update` would return or raise.
        """
        if self._is_large:
            yield from map(self._validate, messages)
            return
        ahead: list[_Bodies | CompressionError] = []
        ahead_bytes = 0
        for bodies in map_in_threads(_parse_bodies, messages, self._dense_bytes):
            ahead.append(bodies)
            for _, payload, later in [] if isinstance(bodies, Exception) else bodies[0]:
                sets = (decoded_size_bound(job.data, job.universe) for job in later)
                ahead_bytes += payload.num_bytes + sum(sets)
            if ahead_bytes > self._max_buffer_bytes:
                yield from self._finish_batch(ahead)
                ahead, ahead_bytes = [], 0
        yield from self._finish_batch(ahead)

    def _validate(
        self, message: tuple[Buffer, Layout]
    ) -> ParsedUpdate | CompressionError:
        """Validate a large update shard by shard, and postpone its addends.

        Payloads stay parsed while the buffer has room. Others are parsed again later.
        """
        addends = dict[tuple[str, ...], Addend]()
        try:
            parts, tied = read_parts(*message)
            progress = Progress("validating", sum(p.layout.numel for p in parts))
            for part, found in map_shards(self._inspect, parts, self._dense_bytes):
                size = part.payload().num_bytes
                if self._parsed_bytes + size <= self._max_buffer_bytes:
                    self._parsed_bytes += size
                else:
                    part = replace(part, parsed=None)
                if isinstance(found, float):
                    found = self._postpone(partial(self._addend_of_part, part), found)
                addends[part.names] = found
                progress.advance(part.layout.numel)
        except CompressionError as error:
            return error
        norm = math.sqrt(sum(addend.squared_norm() for addend in addends.values()))
        copies = [
            ((name,), self._postpone(partial(self._piece, names, addend, first), 0.0))
            for name, first in tied.items()
            for names, addend in addends.items()
            if first in names and isinstance(addend, _Postponed)
        ]
        in_sketches = {
            n: first for n, first in tied.items() if (n,) not in dict(copies)
        }
        return ParsedUpdate((*addends.items(), *copies), norm, in_sketches)

    def _postpone(self, build: Callable[[], Addend], square: float) -> _Postponed:
        return _Postponed(build, square, num_bytes(self._layout))

    def _inspect(self, part: Part) -> tuple[Part, Addend | float]:
        """Return a parsed part with its squared norm; a sketch with its addend."""
        with naming_tensor(part.names[0]):
            part = replace(part, parsed=part.payload())
            addend = self._addend_of_part(part)
        return part, addend.squared_norm() if addend.has_known_norm else addend

    def _addend_of_part(self, part: Part) -> Addend:
        return self._addend_of(part.payload())

    def _addend_of(self, payload: Payload) -> Addend:
        addend = decoders.addend(payload)
        dense = self._exact and not addend.exact
        if dense or (self._norms and not addend.has_known_norm):
            return Dense(decoders.decode(payload))
        return addend

    def _piece(self, names: tuple[str, ...], addend: _Postponed, name: str) -> Addend:
        """Return the addend of one tensor of a group."""
        if len(names) == 1:
            return addend.build()
        piece = self._sum_densely(names, [(addend, 1.0)])[name]
        return Dense(piece.view(self._layout[name].shape))

    def _finish_batch(
        self, ahead: Sequence[_Bodies | CompressionError]
    ) -> Iterator[ParsedUpdate | CompressionError]:
        """Decode the index sets of all messages in one batch, then finish each."""
        read = [message for message in ahead if not isinstance(message, Exception)]
        jobs = [job for bodies, _ in read for *_, later in bodies for job in later]
        message = decode_index_sets([(job.data, job.universe) for job in jobs])
        for job, indices in zip(jobs, message, strict=True):
            if isinstance(indices, WireError):
                job.error = indices
            else:
                job.fields[job.name] = Field(Coding.INDICES, indices)
        return map_in_threads(self._to_addends, ahead, self._dense_bytes)

    def _to_addends(
        self, message: _Bodies | CompressionError
    ) -> ParsedUpdate | CompressionError:
        """Convert a message's payloads to addends; return the error if that fails."""
        if isinstance(message, CompressionError):
            return message
        (bodies, tied), parts = message, []
        for names, payload, later in bodies:
            try:
                for job in later:
                    if job.error is not None:
                        raise job.error
                part = self._addend_of(payload)
            except CompressionError as error:
                prefix_error_with_tensor_name(error, names[0])
                return error
            parts.append((names, part))
        norm = math.sqrt(sum(part.squared_norm() for _, part in parts))
        return ParsedUpdate(tuple(parts), norm, tied)

    def add_update(
        self, sender: str, message: ParsedUpdate, weight: float = 1.0
    ) -> None:
        """Add ``weight`` times an update to the sum; the addition may be deferred."""
        if self._tied is None:
            self._tied = message.tied
        elif message.tied != self._tied:
            self._untie()
        if message.tied != self._tied:
            self._add_tied(message, weight)
        self._buffer.append((sender, message, weight))
        self._buffer_bytes += sum(part.num_bytes for _, part in message.parts)
        if self._buffer_bytes > self._max_buffer_bytes:
            self._flush()

    def finalize(self) -> tuple[Tensors, Mapping[str, WireError]]:
        """Return the sum, and the errors of the senders whose updates were not added.

        Only sketches can fail here, since they are decoded last.
        """
        self._untie()
        if not self._is_large:
            sums = {
                n: self._sums.view(n).view(t.shape) for n, t in self._layout.items()
            }
            return sums, self._failed
        progress = Progress("summing the updates", self._numel)

        def total_of(name: str) -> Tensor:
            for names in self._groups_of.pop(name, ()):
                if parts := self._postponed.pop(names, None):
                    self._add(names, parts)
            progress.advance(self._layout[name].numel)
            return self._sums.view(name).view(self._layout[name].shape)

        layout = {n: replace(t, dtype=torch.float64) for n, t in self._layout.items()}
        return provide(layout, total_of), self._failed

    def _flush(self) -> None:
        """Add all buffered updates together, or one by one if a sketch sum fails."""
        waiting, self._buffer, self._buffer_bytes = self._buffer, [], 0
        by_names: dict[tuple[str, ...], list[Weighted]] = {}
        for _, message, weight in waiting:
            for names, part in message.parts:
                by_names.setdefault(names, []).append((part, weight))
        merged = []
        for names, parts in by_names.items():
            try:
                merged.append((names, merge_addends(parts)))
            except WireError as error:
                if len(waiting) == 1:
                    prefix_error_with_tensor_name(error, names[0])
                    self._failed[waiting[0][0]] = error
                else:
                    for one in waiting:
                        self._buffer = [one]
                        self._flush()
                return
        for names, parts in merged:
            if later := [pair for pair in parts if isinstance(pair[0], _Postponed)]:
                self._postponed.setdefault(names, []).extend(later)
                for name in names:
                    self._groups_of.setdefault(name, []).append(names)
            if now := [pair for pair in parts if not isinstance(pair[0], _Postponed)]:
                self._add(names, now)

    def _untie(self) -> None:
        """Copy each sum to the tensors that were tied to it, and stop sharing sums."""
        self._flush()
        for name, first in (self._tied or {}).items():
            self._sums.view(name).copy_(self._sums.view(first))
        self._tied = {}

    def _add_tied(self, message: ParsedUpdate, weight: float) -> None:
        """Add an update's tied tensors to their own sums, using their originals."""
        for names, part in message.parts:
            copies = {n: first for n, first in message.tied.items() if first in names}
            with suppress(WireError):  # raised again when the update itself is added
                pieces = (
                    self._sum_densely(names, merge_addends([(part, weight)]))
                    if copies
                    else {}
                )
                for name, first in copies.items():
                    self._sums.view(name).add_(pieces[first])

    def _add(self, names: tuple[str, ...], parts: Sequence[Weighted]) -> None:
        if self._sums.are_adjacent(names):
            shape = concatenated_layout(names, self._layout).shape
            add_all(parts, self._sums.view(*names).view(shape))
        else:
            for name, piece in self._sum_densely(names, parts).items():
                self._sums.view(name).add_(piece)

    def _sum_densely(
        self, names: tuple[str, ...], parts: Sequence[Weighted]
    ) -> dict[str, Tensor]:
        """Sum the addends of one group densely, and split the result by tensor."""
        layout = concatenated_layout(names, self._layout)
        joint = torch.zeros(layout.shape, dtype=torch.float64)
        add_all(parts, joint)
        sizes = [self._layout[name].numel for name in names]
        return dict(zip(names, torch.split(joint.reshape(-1), sizes), strict=True))


def _parse_bodies(message: tuple[Buffer, Layout]) -> _Bodies | CompressionError:
    """Parse a message, deferring its index sets; return the error if that fails."""
    bodies = list[_Body]()
    try:
        parts, tied = read_parts(*message)
        for part in parts:
            later = list[Later]()
            with naming_tensor(part.names[0]):
                bodies.append((part.names, part.payload(later), later))
    except CompressionError as error:
        return error
    return bodies, tied
