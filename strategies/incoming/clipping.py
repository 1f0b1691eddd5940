"""Detects that clients clip their updates, and keeps decoded updates within the bound.

Differential privacy relies on that bound. With `Request.limits_norm`, clients keep it
themselves. Without, as with the user's own ``uplink``, a decoded update may be longer
than the clipped one. The evidence of clipping is that the largest of several different
updates have the same Euclidean norm. No request depends on that evidence.

The server scales updates down until a client reports a larger norm. If it keeps only
the sum of a stateful method's updates, it warns without scaling them. The detection
misses:

- a bound that fewer than three updates reach, or that changes in each round while fewer
  than three reach it;
- bounds on single layers, and bounds in other norms;
- clients that report a false norm.
"""

import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from fl_lowrank.compressors import F16, Identity
from fl_lowrank.feedback import Feedback
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.types import Compressor
from fl_lowrank.wire.requests import UpdateNorms

_NUM_EQUAL = 3  # two norms agree by chance in long runs
_TOLERANCE = 1e-4  # relative; apps compute their norms in float32
#: Three similar clients meet that tolerance by chance, so just three need this one.
_STRICT_TOLERANCE = 1e-5
#: Updates differ if another of their norms varies this much more than the equal one.
#: Repeated updates and updates of signs have equal norms without clipping.
_DIFFERENT, _MIN_DIFFERENCE = 10.0, 1e-5
_HISTORY_LENGTH = 64  # for rounds with few clients, and replies that arrive one by one
_TOTAL = 1  # the index of `UpdateNorms.total`, and of its bound


@dataclass
class ClippingBound:
    """The norm to which clients clip their updates.

    Attributes
    ----------
    bounds : list of float or None
        The bound on `UpdateNorms.encoded` and the one on `UpdateNorms.total`, since an
        app may clip with or without running statistics; None without evidence.
    """

    bounds: list[float | None] = field(default_factory=lambda: [None, None])
    _history: deque[UpdateNorms] = field(
        default_factory=lambda: deque(maxlen=_HISTORY_LENGTH)
    )

    @property
    def largest(self) -> float | None:
        """The larger of the bounds; None if clients do not seem to clip."""
        return max((bound for bound in self.bounds if bound is not None), default=None)

    def save_bounds(self) -> list[float]:
        """Return the bounds for a checkpoint, which has 0 for None."""
        return [0.0 if bound is None else bound for bound in self.bounds]

    def load_bounds(self, stored: Sequence[float]) -> None:
        """Restore the result of `save_bounds`."""
        self.bounds = [None if bound == 0.0 else bound for bound in stored]

    def observe(self, updates: Sequence[UpdateNorms]) -> None:
        """Look for evidence in new updates; one above a bound disproves that bound."""
        self._history.extend(updates)
        for i, bound in enumerate(self.bounds):
            # An adaptive bound may have fallen, so the newest updates come first.
            found = _find_bound(updates, i)
            if found is None:
                found = _find_bound(self._history, i)
            if found is not None:
                self.bounds[i] = found
            elif bound is not None and any(
                norms[i] > (1.0 + _TOLERANCE) * bound for norms in updates
            ):
                self.bounds[i] = None

    def compute_limit(self, norms: UpdateNorms) -> float:
        """Return the largest norm that an update's encoded arrays may arrive with."""
        squares = (
            norms.encoded**2 + max(bound**2 - norms[i] ** 2, 0.0)
            for i, bound in enumerate(self.bounds)
            if bound is not None
        )
        return math.sqrt(min(squares, default=math.inf))


def describe_unsafe_settings(
    feedback: Feedback, codecs: Iterable[ModelCodec]
) -> str | None:
    """Name the settings that can lengthen a clipped update, if any, and the remedy."""
    longer = list[str]()
    for codec in codecs:
        used, rules = codec.compressors, codec.rules
        if isinstance(rules, Compressor) and not isinstance(rules, Identity):
            used = [*used, F16()]  # for small tensors
        longer = [str(c) for c in used if not c.norm_nonincreasing]
        if longer:  # one round of a schedule stands for all
            break
    if feedback.has_memory:
        longer.append(f'feedback="{feedback}"')
    if not longer:
        return None
    remedy = 'uplink="auto"' + (' and feedback="ef"' if feedback.has_share else "")
    return (
        f"{', '.join(longer)} can increase the norm of a clipped update; use {remedy}"
    )


def _find_bound(updates: Sequence[UpdateNorms], i: int) -> float | None:
    """Return the largest norm if several different updates share it, or else None."""
    top = max((norms[i] for norms in updates), default=0.0)
    equal = [norms for norms in updates if norms[i] > (1.0 - _TOLERANCE) * top]
    if len(equal) < _NUM_EQUAL:
        return None
    spread = _measure_spread([norms[i] for norms in equal], top)
    if len(equal) == _NUM_EQUAL and spread > 2.0 * _STRICT_TOLERANCE:
        return None
    if i == _TOTAL:
        # Equal counters may outweigh the encoded arrays, and hide their differences.
        difference = _measure_spread([norms.encoded for norms in equal], top)
    else:
        quartic = [norms.quartic for norms in equal]
        difference = _measure_spread(quartic, max(quartic))
    return top if difference > max(_DIFFERENT * spread, _MIN_DIFFERENCE) else None


def _measure_spread(norms: Sequence[float], scale: float) -> float:
    """Return the range of the squared norms, relative to the squared scale."""
    return (max(norms) ** 2 - min(norms) ** 2) / scale**2 if scale else 0.0
