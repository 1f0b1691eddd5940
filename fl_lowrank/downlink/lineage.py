"""Detect whether a model descends from the one that the reference tracks.

A server does not always send its latest model: it may return to a stored best model, or
alternate between several. The delta between two unrelated models is large in every
round, and so is its compression error. Such models are sent as own models.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from operator import itemgetter

import numpy as np
from numpy.typing import NDArray

from ..plan.relations import Samples, sample_floats
from ..sampling import Arrays

#: Number of recent models that are remembered.
_HISTORY_LENGTH = 16
#: An array descends from an earlier one if its squared distance to that array is below
#: this fraction of its squared distance to the tracked one. Training that oscillates
#: around a minimum stays above this threshold.
_DESCENT_THRESHOLD = 0.1
#: Changed arrays with fewer entries in total are hyperparameters, not another model.
_MIN_ENTRIES = 100


class _Sent:
    """Sampled entries of a sent model, and whether the reference tracked it."""

    def __init__(self, samples: Samples) -> None:
        self.is_followed = True
        self._shapes = [(name, sample.shape) for name, sample in samples.items()]
        self._entries = np.concatenate([[], *(x.entries for x in samples.values())])
        self._counts = np.array([len(x.entries) for x in samples.values()], np.int64)
        self._starts = self._counts.cumsum() - self._counts

    def measure_distances(self, other: _Sent) -> NDArray[np.float64] | None:
        """Return each array's mean squared distance; None if the layouts differ."""
        if self._shapes != other._shapes:
            return None
        with np.errstate(over="ignore"):
            sums = np.add.reduceat((self._entries - other._entries) ** 2, self._starts)
        return np.asarray(sums / self._counts)


@dataclass
class Lineage:
    """The models most recently sent to clients.

    Attributes
    ----------
    is_followed : bool
        Whether the reference tracks the last model.
    is_new : bool
        Whether that requires a new reference: the model descends from one that
        bypassed the reference, not from the model tracked so far.
    """

    is_followed: bool = True
    is_new: bool = False
    _history: deque[_Sent] = field(
        default_factory=lambda: deque(maxlen=_HISTORY_LENGTH)
    )

    def add(self, model: Arrays) -> None:
        """Record a model that is about to be sent, and decide whether to track it.

        The model descends from an earlier one if most of its changed entries do.
        """
        samples = sample_floats(model)
        new = _Sent(samples)
        sizes = np.array([sample.size for sample in samples.values()])
        reference = next((s for s in reversed(self._history) if s.is_followed), None)
        tracked = None if reference is None else reference.measure_distances(new)
        if tracked is None:
            tracked = np.full(len(sizes), np.inf)
        least = max(sizes[tracked > 0.0].sum() / 2, min(_MIN_ENTRIES, sizes.sum() / 2))
        ancestors = list[tuple[float, _Sent]]()
        for sent in reversed(self._history):
            distances = sent.measure_distances(new)
            if distances is not None:
                is_near = distances < _DESCENT_THRESHOLD * tracked
                if sizes[is_near].sum() > least:
                    ancestors.append((distances @ sizes, sent))
        self.is_followed, self.is_new = True, False
        if ancestors:
            _, nearest = min(ancestors, key=itemgetter(0))
            self.is_followed = self.is_new = nearest is self._history[-1]
        new.is_followed = self.is_followed
        self._history.append(new)
