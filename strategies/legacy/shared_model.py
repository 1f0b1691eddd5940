"""Decides which model the downlink follows, when calls arrive one at a time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field


@dataclass
class SharedModel:
    """The model that most clients receive, which the downlink's reference follows.

    A strategy's instructions show that model in advance. An app may also send a model
    that no instruction has announced, for example an edited one. The first such model
    in a phase of a round is taken to be shared, unless the same phase had several of
    them in the previous round.
    """

    _tensors: list[bytes] | None = None
    _unannounced: list[bytes] | None = None  # the last such model
    _common: dict[int, bytes] = field(default_factory=dict)  # without a shared model
    _phase: str = ""
    _num_unannounced: Counter[str] = field(default_factory=Counter)  # by phase
    _had_several: bool = False

    def begin_phase(self, phase: str, tensors: list[bytes] | None) -> None:
        """Begin a phase of a round, whose shared model is ``tensors`` if known."""
        self._phase, self._tensors, self._unannounced = phase, tensors, None
        self._had_several, self._common = self._num_unannounced.pop(phase, 0) > 1, {}

    def announce(self, phase: str, models: Collection[list[bytes]]) -> None:
        """Begin a phase with the models of the strategy's instructions."""
        self.begin_phase(phase, _find_majority(models))
        if self._tensors is None:
            counts = Counter(pair for model in models for pair in enumerate(model))
            self._common = dict(p for p, n in counts.items() if 2 * n > len(models))

    def list_common(self, tensors: list[bytes]) -> list[int]:
        """Return the indices of the arrays of most clients, if a model has all."""
        has_all = all(tensors[i : i + 1] == [x] for i, x in self._common.items())
        return list(self._common) if has_all else []

    def is_shared(self, tensors: list[bytes], announced: list[bytes] | None) -> bool:
        """Return whether a call's model is shared, given the one announced for it."""
        if tensors not in (self._tensors, announced, self._unannounced):
            self._unannounced = tensors
            self._num_unannounced[self._phase] += 1
            if self._num_unannounced[self._phase] == 1 and not self._had_several:
                self._tensors = tensors
        return tensors == self._tensors


def _find_majority(models: Collection[list[bytes]]) -> list[bytes] | None:
    """Return the model that makes up more than half of the models, if there is one."""
    counts = Counter(map(tuple, models))
    return next((list(m) for m, n in counts.items() if 2 * n > len(models)), None)
