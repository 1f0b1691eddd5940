"""Parses compressed replies, and reconstructs the arrays that clients returned."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from itertools import chain
from types import MappingProxyType
from typing import Any, Self

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from numpy.typing import NDArray
from torch import Tensor

from fl_lowrank.errors import WireError
from fl_lowrank.feedback_state.server import SLICE, StagedUpdate
from fl_lowrank.feedback_state.update_statistics import read_num_examples
from fl_lowrank.flower.arrays import ReplyLayout, SentModel, build_array
from fl_lowrank.flower.opaque import unwrap_opaque
from fl_lowrank.model.codec import ModelCodec, read_sizes
from fl_lowrank.model.encoding import iter_update
from fl_lowrank.model.exact_arrays import decode_exact
from fl_lowrank.model.lazy import spill
from fl_lowrank.model.ranges import UNBOUNDED, enclosing_range
from fl_lowrank.plan.costs import ArrayCost, divide_group_sizes
from fl_lowrank.plan.rules import Mode, Reason
from fl_lowrank.plan.values import is_opaque
from fl_lowrank.runtime.default_device import cpu_by_default
from fl_lowrank.wire.requests import Reply

from .aggregation.lazy_record import LazyArrayRecord, make_ordinary
from .matching import PendingRequest, reply_bytes

#: No genuine array has entries of this magnitude, unless it had them before.
_MAX_PLAUSIBLE = 1e18
_NO_EXAMPLES = "it holds a model that was trained on 0 examples"


def replace_reply_records(
    message: Message,
    records: Mapping[str, ArrayRecord],
    weight: tuple[str, float] | None = None,
) -> Message:
    """Copy a reply with other arrays, and optionally another weight."""
    others = {
        key: record
        for key, record in message.content.items()
        if not isinstance(record, ArrayRecord)
    }
    content = RecordDict({**records, **others})
    if weight is not None:
        key = next(iter(message.content.metric_records))
        metrics = MetricRecord(dict(message.content.metric_records[key].items()))
        old = metrics[weight[0]]
        value = weight[1]
        metrics[weight[0]] = int(value) if isinstance(old, int) else value
        content[key] = metrics
    other = copy(message)
    other.content = content
    return other


@dataclass
class ParsedReply:
    """A client's reply to a training request, parsed but not yet decoded.

    Attributes
    ----------
    asked : PendingRequest
        The client, its request, and the model that it received.
    message, reply : Message and Reply
        The message from Flower, and what `CompressionMod` wrote in it.
    parts : ReplyLayout
        Layouts of the reply's compressed and exact arrays.
    num_examples : float
        Number of training examples; 1 if the reply has none and the strategy weights
        replies itself.
    weight : float
        Factor by which the client multiplied its update.
    update : Mapping
        The decoded update; empty if only the sum of all updates is needed.
    scale : float
        Factor that keeps the decoded update within the clients' clipping bound.
    """

    asked: PendingRequest
    message: Message
    reply: Reply
    parts: ReplyLayout
    num_examples: float
    weight: float
    update: Mapping[str, Tensor] = field(default_factory=dict)
    scale: float = 1.0

    @classmethod
    def parse(cls, asked: PendingRequest, message: Message) -> Self:
        """Parse a reply's header and manifest, and determine its weights.

        Raises
        ------
        WireError
            If the reply is malformed, or lacks a required number of examples.
        """
        reply = Reply.unpack(reply_bytes(message))
        metrics, request = message.content.metric_records, asked.request
        optional = request.needs_individual_update
        number = read_num_examples(metrics, request.weight_key, optional=optional)
        weight = request.weight_of(number) if reply.has_requested_weight else number
        if not weight or not (number or optional):
            raise WireError(_NO_EXAMPLES)
        (key,) = message.content.array_records
        parts = asked.sent.reply_layout(reply, key)
        return cls(asked, message, reply, parts, number, weight)

    @property
    def staged_update(self) -> StagedUpdate:
        """The record of this update, which is committed if the reply is accepted."""
        return StagedUpdate(self.asked.client, self.reply.update_id, self.weight)

    @property
    def lossy_names(self) -> list[str]:
        """Names of the arrays that were compressed lossily."""
        names = ModelCodec(self.asked.request.codec).lossy_names(self.parts.lossy)
        return [name for name in names if self.parts.plans[name].is_lossy]

    def decode_update(self, *, alone: bool = True) -> Mapping[str, Tensor]:
        """Decode the update, to disk if it is large; see `iter_update`."""
        lossy = self.parts.lossy
        return spill(lossy, iter_update(self.reply.lossy, lossy, alone=alone))

    def decode_exact_arrays(self) -> dict[str, Tensor]:
        """Decode the changed exact arrays; raise `WireError` if they are corrupted."""
        reply = self.reply
        return decode_exact(reply.exact, self.parts.exact, reply.manifest.bits)

    @cached_property
    def degenerate_arrays(self) -> frozenset[str]:
        """Exact arrays in which ordinary values have become NaN, infinite or huge.

        No stricter test applies, because counters and running statistics may differ
        widely between clients.
        """
        names = set()
        for name, tensor in self.decode_exact_arrays().items():
            with np.errstate(invalid="ignore"):
                new = np.abs(tensor.numpy().reshape(-1).astype(np.float64))
                absurd = ~(new < _MAX_PLAUSIBLE)
                if not absurd.any():
                    continue
                old = self.asked.sent.views.get(name, np.empty(0)).reshape(-1)
                was_sane = len(old) != len(new) or bool(
                    (np.abs(old[absurd].astype(np.float64)) < _MAX_PLAUSIBLE).any()
                )
            if was_sane:
                names.add(name)
        return frozenset(names)

    def reconstruct_message(self) -> Message:
        """Return the reply as the client's app wrote it, up to compression error.

        Its arrays are built on access; see `build_unread_arrays`. With an aggregated
        feedback state in a sum, as in EF21, they reflect only what this reply sent.
        """
        factor = self.scale * self.asked.request.unit / self.weight
        decode_exact_once = cache(self.decode_exact_arrays)

        @cpu_by_default()  # the app's code calls this
        def build(name: str) -> Array:
            exact, updates = decode_exact_once(), {}
            if name in self.parts.lossy:
                self.update = self.update or self.decode_update()
                updates = {name: [self.update[name].reshape(-1)]}
            return _reconstruct_array(
                name, self.asked.sent, self.parts, exact, updates, factor, [self]
            )

        flat_name = self.parts.manifest.flat_name
        records = {
            r.key: LazyArrayRecord(
                {n: partial(build, flat_name(r, n)) for n in r.names}
            )
            for r in self.parts.records
        }
        return replace_reply_records(self.message, records)


def build_unread_arrays(message: Message) -> Message:
    """Build a reply's remaining arrays, to release its update and the sent model."""
    for record in message.content.array_records.values():
        make_ordinary(record)
    return message


def list_costs(
    reply: Reply, parts: ReplyLayout, bypass: Reason | None
) -> list[ArrayCost]:
    """Attribute the bytes of a valid reply to its arrays, with their plans.

    ``bypass`` is the reason why the arrays are not compressed, if there is one for all.
    """
    dense = {name: t.numel * t.dtype.itemsize for name, t in parts.layout.items()}
    payloads = (reply.lossy, parts.lossy), (reply.exact, parts.exact)
    groups = (read_sizes(data, [*names]).items() for data, names in payloads if names)
    sizes = divide_group_sizes(chain.from_iterable(groups), dense)
    costs = []
    for name, plan in parts.plans.items():
        mode, reason = plan.mode, plan.reason
        if bypass and (plan.is_lossy or bypass is Reason.OTHER_MESSAGE):
            mode, reason = Mode.LOSSLESS if plan.is_lossy else mode, bypass
        costs.append(ArrayCost(name, mode, reason, sizes[name], dense[name]))
    return costs


def restore_evaluation_reply(
    reply: Message, sent: SentModel
) -> tuple[Message, list[ArrayCost]]:
    """Restore the arrays of a compressed reply to an evaluation; add their costs."""
    answer = Reply.unpack(reply_bytes(reply))
    (key,) = reply.content.array_records
    parts = sent.reply_layout(answer, key)
    changed = decode_exact(answer.exact, parts.exact, answer.manifest.bits)
    restored = replace_reply_records(reply, reconstruct_records(sent, parts, changed))
    return restored, list_costs(answer, parts, Reason.OTHER_MESSAGE)


def reconstruct_records(
    sent: SentModel,
    parts: ReplyLayout,
    exactly: Mapping[str, Tensor],
    updates: Mapping[str, Iterable[Tensor]] = MappingProxyType({}),
    factor: float = 1.0,
    answers: Sequence[ParsedReply] = (),
) -> dict[str, ArrayRecord]:
    """Reconstruct all records of a reply; see `_reconstruct_array`."""
    arrays = {
        name: _reconstruct_array(name, sent, parts, exactly, updates, factor, answers)
        for name in parts.layout
    }
    flat_name = parts.manifest.flat_name
    return {
        record.key: ArrayRecord({n: arrays[flat_name(record, n)] for n in record.names})
        for record in parts.records
    }


def _reconstruct_array(
    name: str,
    sent: SentModel,
    parts: ReplyLayout,
    exactly: Mapping[str, Tensor],
    updates: Mapping[str, Iterable[Tensor]],
    factor: float,
    answers: Sequence[ParsedReply],
) -> Array:
    """Reconstruct one array of a reply from the exact arrays or from its update.

    A compressed array is the sent array plus ``factor`` times its update, clamped to
    the range that all clients clamped it to. Each update is flat, comes in slices, and
    is the mean over ``answers``. Unchanged and personalized arrays are those that the
    client was sent.
    """
    before = sent.arrays.get(name)
    if before is not None and (
        name in sent.personal or not (name in exactly or name in parts.lossy)
    ):
        return copy(before)  # the strategy may assign to its data
    if name in exactly:
        if (opaque := unwrap_opaque(exactly[name].numpy())) is not None:
            return opaque
        values: Iterable[Tensor] = [exactly[name].reshape(-1)]
    else:
        source = parts.plans[name].base
        base = None if source is None else sent.views.get(source)
        values = _add_update(base, updates[name], factor)
        ranges = [a.reply.manifest.ranges.get(name, UNBOUNDED) for a in answers]
        if UNBOUNDED not in ranges:
            low, high = enclosing_range(ranges)
            values = (part.clamp_(low, high) for part in values)
    is_same = before is not None and sent.layout[name] == parts.layout[name]
    if before is not None and is_same and not is_opaque(sent.views[name]):
        return build_array(values, before.dtype, before.shape)
    return build_array(values, *parts.dtype_and_shape(name))


def _add_update(
    entries: NDArray[Any] | None, update: Iterable[Tensor], factor: float
) -> Iterator[Tensor]:
    """Add ``factor`` times an update to an array, slice by slice, in float64."""
    begin, entries = 0, None if entries is None else entries.reshape(-1)
    for part in chain.from_iterable(torch.split(x, SLICE) for x in update):
        change = part.to(torch.float64).mul(factor)
        if entries is not None:
            wide = entries[begin : begin + len(part)].astype(np.float64)
            change.add_(torch.from_numpy(wide))
        begin += len(part)
        yield change
