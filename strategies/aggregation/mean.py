"""The weighted mean of a round's replies, from the sum of their compressed updates."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
import torch
from flwr.app import ArrayRecord
from torch import Tensor

from fl_lowrank.errors import WireError
from fl_lowrank.feedback_state.server import SLICE, ServerFeedbackState
from fl_lowrank.flower.lazy_record import build_unread_arrays
from fl_lowrank.model.ranges import enclosing_range
from fl_lowrank.wire.payloads import Layout

from ..replies import ParsedReply
from .reconstruction import Reconstruction


def can_be_averaged(answers: Sequence[ParsedReply]) -> bool:
    """Return whether the mean of replies follows from the sum of their updates.

    All replies must have the same arrays of numbers, derived from the same arrays of
    the model.
    """
    forms = {(a.outline, *a.reply.manifest.renamed.items()) for a in answers}
    return len(forms) <= 1 and not any(a.opaque or a.deltas for a in answers)


def check_summable(answer: ParsedReply) -> None:
    """Raise `WireError` for a reply that an aggregated feedback state cannot take."""
    if answer.opaque:
        msg = (
            f"array {answer.opaque[0]!r}: expected numbers to average, found text or "
            'bytes; remove the array, or use a custom strategy with memory="per-node"'
        )
        raise WireError(msg)
    if moved := [*answer.deltas, *answer.reply.manifest.renamed]:
        msg = f"array {moved[0]!r}: expected an update of the array that was sent"
        raise WireError(msg)


def build_mean(
    accepted: Sequence[ParsedReply], feedback_state: ServerFeedbackState
) -> dict[str, ArrayRecord]:
    """Return the records of the mean reply; the updates must have been staged.

    Each client decides how it sends an array, so only what `can_be_averaged` compares
    may be taken from the first reply.
    """
    first, sent = accepted[0], accepted[0].asked.sent
    unit = first.asked.request.unit if feedback_state.feedback.has_share else 1.0
    lossy = {name: t for a in accepted for name, t in a.parts.lossy.items()}
    means, changes = _average_exact_arrays(accepted, lossy)

    def read_update(name: str) -> Iterator[Tensor]:
        update = feedback_state.estimate_mean_update(name)
        if name not in changes:
            return update
        pairs = zip(update, torch.split(changes[name].reshape(-1), SLICE), strict=True)
        return (mean + more / unit for mean, more in pairs)

    parts = replace(
        first.parts,
        layout=_layout_of_means(first.parts.layout, sent.layout),
        lossy=lossy,
        plans={name: a.parts.plans[name] for a in accepted for name in a.parts.lossy},
    )
    reported = [a.reply.manifest.ranges for a in accepted]
    ranges = {
        name: enclosing_range(own[name] for own in reported)
        for name in lossy
        if all(name in own for own in reported)
    }
    mean = Reconstruction(sent, parts, means, read_update, unit, ranges)
    records = mean.create_records()
    build_unread_arrays(records)  # the sum can be read only once, and only this round
    return records


def _layout_of_means(returned: Layout, sent: Layout) -> Layout:
    """Return the layout of the mean of the returned arrays.

    The mean of integer arrays is float64, unless the sent model has integers there too,
    as with step counters.
    """
    return {
        name: t
        if t.dtype.is_floating_point
        or (name in sent and not sent[name].dtype.is_floating_point)
        else replace(t, dtype=torch.float64)
        for name, t in returned.items()
    }


def _average_exact_arrays(
    accepted: Sequence[ParsedReply], lossy: Layout
) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Average the arrays that clients sent exactly, in float64.

    Returns the means of the arrays that no client compressed, and the mean deltas of
    the arrays that some clients did, to be added to their compressed updates. A client
    that omitted an array has left it unchanged.
    """
    sent = accepted[0].asked.sent
    total: dict[str, Tensor] = {}
    weights: dict[str, float] = {}
    for a in accepted:
        weight = a.num_examples
        for name, value in a.exact.items():
            part = value.to(torch.float64) * weight
            total[name] = total[name] + part if name in total else part
            weights[name] = weights.get(name, 0.0) + weight
    everybody = sum(a.num_examples for a in accepted)
    means, changes = {}, {}
    for name, value in total.items():
        old = torch.zeros(())  # if the server did not send this array
        if name in sent.views and (name in lossy or weights[name] < everybody):
            old = torch.from_numpy(sent.views[name].astype(np.float64))
            old = old.reshape(value.shape)
        if name in lossy:
            change = (value - weights[name] * old) / everybody
            changes[name] = change.where(old.isfinite(), 0.0)
        else:
            if weights[name] < everybody:
                value += (everybody - weights[name]) * old
            means[name] = value / everybody
    return means, changes
