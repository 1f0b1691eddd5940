"""Detect whether a model descends from the one that the reference tracks.

A server does not always send its latest model: it may return to a stored best model, or
alternate between several. The delta between two unrelated models is large in every
round, and so is its compression error. Such models are sent uncompressed.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

import numpy as np

from ..model.codec import layout_of
from ..sampling import Entries, sample_entries
from ..types import Tensors
from ..wire.payloads import TensorLayout

#: Number of recent models that are remembered.
_HISTORY_LENGTH = 16
#: A model descends from an earlier one if its squared distance to that model is below
#: this fraction of its squared distance to the tracked model. Training that oscillates
#: around a minimum stays above this threshold.
_DESCENT_THRESHOLD = 0.1


@dataclass(frozen=True)
class _Sent:
    """Sampled entries of a sent model, and whether the reference tracked it."""

    layout: list[tuple[str, TensorLayout]]
    entries: Entries
    is_followed: bool


@dataclass
class Lineage:
    """The models most recently sent to clients.

    Attributes
    ----------
    is_followed : bool
        Whether the reference tracks the last model.
    is_new : bool
        Whether that requires a new reference: the model descends from one that was sent
        uncompressed, not from the model tracked so far.
    """

    is_followed: bool = True
    is_new: bool = False
    _history: deque[_Sent] = field(
        default_factory=lambda: deque(maxlen=_HISTORY_LENGTH)
    )

    def add(self, model: Tensors) -> None:
        """Record a model that is about to be sent, and decide whether to track it."""
        layout = [*layout_of(model).items()]
        parts = [sample_entries(x.numpy()) for x in model.values()]
        entries = np.nan_to_num(np.concatenate([np.empty(0), *parts]))
        comparable = [sent for sent in self._history if sent.layout == layout]
        reference = next((s for s in reversed(self._history) if s.is_followed), None)
        self.is_followed, self.is_new = True, False
        if comparable:
            squares = {id(s): np.sum((s.entries - entries) ** 2) for s in comparable}
            nearest = min(reversed(comparable), key=lambda sent: squares[id(sent)])
            least = squares[id(nearest)]
            if _DESCENT_THRESHOLD * squares.get(id(reference), np.inf) > least:
                self.is_followed = self.is_new = nearest is self._history[-1]
        self._history.append(_Sent(layout, entries, self.is_followed))
