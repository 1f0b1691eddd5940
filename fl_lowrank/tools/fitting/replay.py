"""Predict the size of a run's messages, by compressing a few recorded updates."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean

import torch
from torch import Tensor

from ... import rng
from ...feedback import Feedback
from ...model.codec import ModelCodec
from ...model.feedback_setup import configure_feedback
from ...parsing.scheduled import Scheduled
from ...types import State
from ...wire.payloads import layout_of

type Update = Mapping[str, Tensor]

#: The most messages that are encoded for each client. A residual changes the size most
#: in the first rounds, so half of the messages are those rounds.
_MAX_MESSAGES = 16
#: The share of the rows that a repeated update negates.
_NEGATED = 0.25


@dataclass(frozen=True)
class Replay:
    """Some clients' consecutive updates, which stand for a run of `num_rounds`."""

    clients: Sequence[Sequence[Update]]
    feedback: Feedback
    num_rounds: int

    def measure(self, spec: Scheduled) -> float:
        """Return the mean bytes of a compressed update, over clients and rounds."""
        return fmean(self._measure_client(spec, x) for x in range(len(self.clients)))

    def _measure_client(self, spec: Scheduled, client: int) -> float:
        updates = self.clients[client]
        layout = layout_of(updates[0])
        codecs = [ModelCodec(text) for text in spec.texts]
        feedback = configure_feedback(self.feedback, codecs, layout)
        memory = feedback.init(updates[0])
        state: State = {}
        total = 0
        for step, rounds in enumerate(self._group_rounds()):
            codec = ModelCodec(spec.at(rounds[len(rounds) // 2]))
            update = _select_update(updates, step)
            update = {name: x.contiguous() for name, x in update.items()}
            memory, to_send = feedback.prepare(memory, update)
            data, state = codec.encode(to_send, state, rng.stream(0, client, step))
            if feedback.has_memory:
                memory = feedback.after(memory, codec.decode(data, layout))
            total += len(data) * len(rounds)
        return total / self.num_rounds

    def _group_rounds(self) -> list[range]:
        """Return the rounds that each encoded message stands for."""
        if self.num_rounds <= _MAX_MESSAGES:
            starts = list(range(1, self.num_rounds + 2))
        else:
            half = _MAX_MESSAGES // 2
            rest = self.num_rounds - half
            starts = list(range(1, half + 1))
            starts += (half + 1 + rest * i // half for i in range(half + 1))
        return [range(*pair) for pair in pairwise(starts)]


def _select_update(updates: Sequence[Update], step: int) -> Update:
    """Return the updates in order, and then variants of their second half.

    Exact repetitions would pile up in the residual faster than real updates do. A
    variant therefore negates some rows, which keeps magnitudes and singular values.
    """
    if step < len(updates):
        return updates[step]
    late = updates[len(updates) // 2 :]
    variant = {}
    for name, x in late[(step - len(updates)) % len(late)].items():
        draws = rng.stream(0, name, step).uniform(len(x) if x.ndim else 1)
        is_negated = (draws < _NEGATED).reshape(x.shape[:1] + (1,) * (x.ndim - 1))
        variant[name] = torch.where(is_negated, -x, x)
    return variant
