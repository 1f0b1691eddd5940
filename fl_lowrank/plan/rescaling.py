"""Recognizes a reply that holds the trained weights times a factor.

A site may multiply its weights by its share of the examples, so that the server only
adds the replies. Such a reply is parallel to the model. So can a true delta be, if the
model is a sum of earlier deltas. But only rescaled weights follow the model's moves.
"""

import numpy as np

from ..sampling import Entries
from .findings import Finding, Findings
from .relations import Sample, Samples
from .rules import Reason

#: The squared cosine from which an array is parallel, and from which it stays so.
_PARALLEL, _STILL_PARALLEL = 0.9, 0.5
#: Training may explain a factor between this one and its inverse.
_MAX_DRIFT = 1.25
#: Training takes back a part of the model's move, and rescaled weights keep this share.
_MIN_FOLLOWING = 0.25


def is_rescaled(
    received: Samples, returned: Samples, last: Findings, *, trusts_first: bool
) -> bool:
    """Return whether most entries of a reply are weights times a positive factor.

    With ``trusts_first``, it suffices that a client's first reply is parallel.
    """
    was_rescaled = any(finding.reason is Reason.RESCALED for finding in last.values())
    count = 0
    for name, new in returned.items():
        old = received[name]
        factor, cosine = _fit_line(old.entries, new.entries)
        if not factor > 0.0 or 1.0 / _MAX_DRIFT < factor < _MAX_DRIFT:
            continue
        if was_rescaled:
            count += new.size * (cosine > _STILL_PARALLEL)
        elif not last:
            count += new.size * (trusts_first and cosine > _PARALLEL)
        elif cosine > _PARALLEL and factor < 1.0:  # a model may grow from zeros
            slope = _measure_following(old, new, last.get(name))
            count += new.size * (slope > _MIN_FOLLOWING * factor)
    return 2 * count > sum(sample.size for sample in returned.values())


def _measure_following(old: Sample, new: Sample, last: Finding | None) -> float:
    """Return how far a reply has moved since the last one, per move of the model."""
    if last is None or last.entries.shape[1] != len(new.entries):
        return 0.0
    return _fit_line(old.entries - last.entries[0], new.entries - last.entries[1])[0]


def _fit_line(x: Entries, y: Entries) -> tuple[float, float]:
    """Return the slope of ``y`` over ``x`` and their squared correlation, or NaN."""
    with np.errstate(all="ignore"):
        x, y = x - x.mean(), y - y.mean()
        slope = x @ y / (x @ x)
        return float(slope), float(slope * (x @ y) / (y @ y))
