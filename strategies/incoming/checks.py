"""Checks that compare the replies which arrived together, compressed or not.

One odd reply would end the run, or be averaged into the model. What most replies have
in common, however, is the app's own affair.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fl_lowrank.errors import DivergenceError, WireError
from fl_lowrank.flower.conversions import widen_half
from fl_lowrank.model.corrections import Correction
from fl_lowrank.plan.values import changes_by_more
from fl_lowrank.sampling import Arrays

#: No update of trained weights has this norm.
_MAX_PLAUSIBLE = 1e18


def find_degenerate_arrays(
    sent: Arrays, returned: Arrays, weights: Collection[str] = (), *, allows_gaps: bool
) -> frozenset[str]:
    """Return the arrays in which finite values have become NaN or infinite.

    A value that overflows the dtype that the model will have counts as infinite. Sums
    and counters may hold any other value, so only ``weights`` can be implausibly large.
    With ``allows_gaps``, NaN and infinity count only in an array of nothing but NaN.
    """
    names = set()
    for name, x in returned.items():
        if not x.size:
            continue
        if allows_gaps and not np.isfinite(x).all() and not np.isnan(x).all():
            continue
        old = sent.get(name, np.empty(0))
        limit = float(np.finfo(np.float64).max)
        if old.dtype.kind == "f":
            limit = float(np.finfo(widen_half(old.dtype.name)).max)
        is_resized = old.size != x.size
        # Entries that were not finite before, as in an attention mask, may stay so.
        if not (-limit <= float(x.min()) and float(x.max()) <= limit) and (
            is_resized or (_are_within(old, limit) & ~_are_within(x, limit)).any()
        ):
            names.add(name)
        elif name in weights:
            old = old.reshape(x.shape) if not is_resized else np.zeros_like(x)
            if changes_by_more(old, x, _MAX_PLAUSIBLE):
                names.add(name)
    return frozenset(names)


def _are_within(x: NDArray[Any], limit: float) -> NDArray[np.bool_]:
    with np.errstate(invalid="ignore"):
        return np.asarray(np.abs(x.reshape(-1).astype(np.float64)) <= limit)


def check_correction(name: str, correction: Correction, *, is_delta: bool) -> None:
    """Raise `CompressionError` unless a reply's correction sets plausible variances."""
    values, updates = correction.values, correction.updates
    msg = (
        f"array {name!r}: expected corrections between 0 and 1e18, each with the "
        "update that it replaces"
    )
    # A variance is positive, but its change need not be.
    if len(updates) != len(values) or not (is_delta or (values > 0.0).all()):
        raise WireError(msg)
    if not all((abs(x) <= _MAX_PLAUSIBLE).all() for x in (values, updates)):
        raise DivergenceError(msg)


def find_diverged(
    found: Sequence[frozenset[str]],
) -> Iterator[tuple[int, DivergenceError]]:
    """Yield the replies with a degenerate array that most replies do not have."""
    counts = Counter(name for names in found for name in names)
    most = max(len(found) / 2, 1)
    for i, names in enumerate(found):
        if strange := [name for name in sorted(names) if counts[name] <= most]:
            msg = (
                f"array {strange[0]!r}: finite values have become NaN, infinite or "
                "larger than weights can be; check whether the client's training has "
                "diverged"
            )
            yield i, DivergenceError(msg)


def find_minority(
    forms: Sequence[Hashable], as_sent: Sequence[bool] = ()
) -> Mapping[int, int]:
    """Map each reply that lacks the most common structure to a reply that has it.

    Flower aborts the run when replies differ, so the minority is rejected. In a tie,
    replies that have the structure of their request (``as_sent``) win, and then the
    first. If that singles out none of three or more different replies, the app is at
    fault, and all of them are left for Flower to report.
    """
    counts = Counter(forms)
    if len(counts) <= 1:
        return {}
    as_sent = as_sent or [False] * len(forms)
    all_differ = len(counts) == len(forms)
    if all_differ and len(forms) > 2 and as_sent.count(True) != 1:
        return {}
    usual = max(range(len(forms)), key=lambda i: (counts[forms[i]], as_sent[i]))
    return {i: usual for i, form in enumerate(forms) if form != forms[usual]}
