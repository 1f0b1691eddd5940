"""Finds out whether the server may add noise, which relies on the updates' norms.

Differential privacy needs noise between the replies and the next model. If that model
is a linear combination of earlier models and replies, there is none, and so no
guarantee that a longer update could void. Only then may a client's residual lengthen
its update. Arrays are compared by their projections, which miss no entry's noise.
"""

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Self

import numpy as np

from fl_lowrank.flower.model import Model
from fl_lowrank.sampling import PROJECTION_SIZE, Entries, Projections

#: So many of the last models and replies are terms of the combination, beside the means
#: of all replies. An asynchronous run combines the updates of several models.
_MAX_MODELS, _MAX_REPLIES = 8, 36
#: Terms leave so many dimensions of a projection free, since more would fit noise too.
_FREE_DIMENSIONS = 8
#: The relative error that rounding explains: in float16, and in any wider dtype.
_HALF_ROUNDING = float(np.finfo(np.float16).eps)
_ROUNDING = 8 * float(np.finfo(np.float32).eps)


class Verdict(StrEnum):
    """What the models have shown about noise."""

    UNKNOWN = "unknown"
    ABSENT = "absent"
    POSSIBLE = "possible"  # for the rest of the run


@dataclass
class _Sums:
    """An array's projections, summed by examples and equally, and their norms."""

    weighted: Entries = field(default_factory=lambda: np.zeros(PROJECTION_SIZE))
    plain: Entries = field(default_factory=lambda: np.zeros(PROJECTION_SIZE))
    norms: list[float] = field(default_factory=list)


@dataclass
class ServerNoise:
    """Compares each model for training with what the replies before it explain.

    Attributes
    ----------
    verdict : Verdict
        Only `Verdict.ABSENT` lifts the bound on the updates' norms.
    has_unbounded_updates : bool
        Whether a client has ever been asked for a lossy update without that bound.
    """

    verdict: Verdict = Verdict.UNKNOWN
    has_unbounded_updates: bool = False
    _round: int = 0  # of the last model
    _models: dict[str, Projections] = field(default_factory=dict)  # by digest
    _digests: set[str] = field(default_factory=set)  # of that round's models
    _replies: deque[Projections] = field(
        default_factory=lambda: deque(maxlen=_MAX_REPLIES)
    )
    # Of the replies that have arrived between the last two models, or since the last:
    _sums: dict[str, _Sums] = field(default_factory=dict)
    _lossy: set[str] = field(default_factory=set)
    _has_new_replies: bool = False

    @property
    def is_possible(self) -> bool:
        """Whether the server is known or has been seen to change what clients send."""
        return self.verdict is Verdict.POSSIBLE

    def record_reply(
        self, reply: Projections, lossy: Collection[str], weight: float = 1.0
    ) -> None:
        """Record a reply as the app gets it, or what Flower's own code makes of all."""
        if not self._has_new_replies:
            self._sums, self._lossy, self._has_new_replies = {}, set(), True
        self._lossy.update(lossy)
        self._replies.appendleft(reply)
        with np.errstate(over="ignore", invalid="ignore"):
            for name, x in reply.items():
                sums = self._sums.setdefault(name, _Sums())
                sums.weighted += weight * x
                sums.plain += x
                sums.norms.append(float(np.linalg.norm(x)))

    def record_result(self, result: Projections) -> None:
        """Let what Flower's own code has made of the last replies stand for them."""
        if self._has_new_replies:
            self._has_new_replies = False
            self.record_reply(result, self._lossy)

    def compute_mean_reply(self) -> Projections:
        """Return the unweighted mean of the last replies."""
        return {name: x.plain / len(x.norms) for name, x in self._sums.items()}

    def record_model(self, model: Model, round_: int, *, is_restart: bool) -> None:
        """Judge a model for training; one that restarts it ignores the replies."""
        if round_ != self._round:
            self._round, self._digests = round_, set()
            if not self._has_new_replies:
                self._sums, self._lossy = {}, set()
            if not self.is_possible:
                self.verdict = Verdict.UNKNOWN
        if model.digest in self._digests:
            return
        self._digests.add(model.digest)
        self._has_new_replies = False
        if not (self.is_possible or is_restart or model.digest in self._models):
            if not all(self._explains(model, name) for name in self._lossy):
                self.verdict = Verdict.POSSIBLE
            elif any(self._has_moved(model, name) for name in self._lossy):
                self.verdict = Verdict.ABSENT
        self._models.pop(model.digest, None)
        newest = [(model.digest, model.projections), *self._models.items()]
        self._models = dict(newest[:_MAX_MODELS])

    def _explains(self, model: Model, name: str) -> bool:
        """Return whether an array is a combination of earlier models and replies."""
        if name not in model.projections or name not in self._sums:
            return False
        sums, models = self._sums[name], _select(self._models.values(), name)
        usual = [sums.weighted, *models[:1], sums.plain]
        every = [*usual, *_select(self._replies, name), *models[1:]]
        num_dimensions = min(model.views[name].size, PROJECTION_SIZE)
        most = max(num_dimensions - _FREE_DIMENSIONS, 1)
        return any(self._fits(model, name, terms[:most]) for terms in (usual, every))

    def _has_moved(self, model: Model, name: str) -> bool:
        """Return whether an array is more than a multiple of an earlier model's."""
        earlier = _select(self._models.values(), name)
        return not any(self._fits(model, name, [x]) for x in earlier)

    def _fits(self, model: Model, name: str, terms: Sequence[Entries]) -> bool:
        """Return whether only rounding separates an array from the span of terms."""
        x, norms = model.projections[name], self._sums[name].norms
        is_half = model.views[name].dtype == np.float16
        with np.errstate(over="ignore", invalid="ignore"):
            # Replies can cancel. The median keeps a huge one from hiding the noise.
            size = max(np.linalg.norm(x), sorted(norms)[(len(norms) - 1) // 2])
            lengths = np.linalg.norm(terms, axis=1, keepdims=True)
        if not np.isfinite([size, *lengths.ravel()]).all():
            return False
        basis = (terms / np.where(lengths > 0.0, lengths, 1.0)).T
        misfit = np.linalg.norm(basis @ np.linalg.lstsq(basis, x)[0] - x)
        return bool(misfit <= (_HALF_ROUNDING if is_half else _ROUNDING) * size)

    def state_dict(self, next_model: Model) -> dict[str, Any]:
        """Return the state for a checkpoint that holds the ``next_model``.

        No reply is stored, since no noise protects it. Those arrays of the model that
        the replies explain take their place. A momentum also needs the last two models,
        and Nesterov's the last mean reply, which is stored if no noise was added to it.
        """
        lossy, explained = set[str](), {}
        if self._has_new_replies and next_model.arrays and not self.is_possible:
            lossy = self._lossy & next_model.projections.keys()
            projections = next_model.projections
            explained = {
                n: projections[n] for n in lossy if self._explains(next_model, n)
            }
        if self._has_new_replies:  # a model that ignores them shows nothing
            noiseless = {n for n in explained if self._has_moved(next_model, n)}
        else:
            noiseless = self._lossy if self.verdict is Verdict.ABSENT else set()
        return {
            "verdict": str(self.verdict),
            "unbounded": self.has_unbounded_updates,
            "round": self._round,
            "digests": sorted(self._digests),
            "last": dict([*self._models.items()][:2]),
            "mean": {n: x.weighted for n, x in self._sums.items() if n in noiseless},
            "lossy": sorted(lossy),
            "explained": explained,
        }

    @classmethod
    def from_state_dict(cls, stored: Mapping[str, Any]) -> Self:
        """Restore the state from a checkpoint."""
        noise = cls(
            Verdict(stored["verdict"]),
            stored["unbounded"],
            stored["round"],
            dict(stored["last"]),
            set(stored["digests"]),
        )
        noise._replies.append(stored["mean"])
        if stored["lossy"]:
            noise.record_reply(stored["explained"], stored["lossy"])
        return noise


def _select(projections: Collection[Projections], name: str) -> list[Entries]:
    return [x[name] for x in projections if name in x]
