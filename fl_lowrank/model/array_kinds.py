"""Classifies arrays by their values: masks, symmetric matrices, moments and others.

The encoding policy uses these predicates to find arrays that must be lossless.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from ..sampling import Arrays, Entries, sample_entries

#: An array counts as pruned if more than this fraction of its entries has become 0.
_PRUNED = 0.05
#: Rounding tolerance for symmetry, relative to the largest entry, and for a sum of one.
_ROUNDING = 1e-4
#: Fraction of the mean squares' variance that squared means may leave unexplained.
_MAX_UNEXPLAINED = 0.25
_EPSILON = 1e-6  # relative rounding error of a mean in float32
#: Bound c in ``m^2 <= c v`` for Adam's moments; it is 53 with the default betas.
_MOMENT_BOUND = 60.0
#: Threshold on the median magnitude over the RMS; ordinary weights have 0.3 to 1.
_SMALL = 0.25
#: Tolerable mean squared relative error in an array with many small entries. Ordinary
#: networks, which have no such arrays, reach up to 0.1.
_MAX_RELATIVE_ERROR = 0.25
_QUICK_TEST_SIZE = 4096  # entries tested first; they rule out most arrays
_NEARER = 4.0  # required ratio of squared distances in `find_deltas_and_renamed`
_MIN_ENTRIES = 8  # smaller arrays are not matched with others
_SAMPLE_SIZE = 32  # entries sampled to recognize moments
#: Beyond this many arrays of one shape, they are layers rather than alternative models.
_MAX_SAME_SHAPE = 1000


def is_infinite(old: NDArray[Any], new: NDArray[Any]) -> bool:
    """Return whether an array has infinite entries, for which no delta exists.

    A NaN that training has produced does not count, so that it is rejected later.
    """
    with np.errstate(invalid="ignore", over="ignore"):
        total = old.sum() + new.sum()
    # A finite sum has finite terms; finite terms may have a sum that overflows.
    if np.isfinite(total) or all(np.isfinite(x).all() for x in (old, new)):
        return False
    return not (np.isnan(new) & ~np.isnan(old)).any()


def is_mask_or_pruned(old: NDArray[Any], new: NDArray[Any]) -> bool:
    """Return whether an array is a changed binary mask, or has just been pruned.

    An approximate update is useless for both: masks jump between 0 and 1, and pruned
    entries must be exactly 0.
    """
    if all(
        all_entries_satisfy(x, lambda part: (part == 0.0) | (part == 1.0))
        for x in (new, old)
    ) and not np.array_equal(old, new):
        return True
    # Training rarely produces exact zeros, so the second count is seldom needed.
    least = _PRUNED * new.size
    if np.count_nonzero(new == 0.0) <= least:
        return False
    return bool(np.count_nonzero((new == 0.0) & (old != 0.0)) > least)


def find_deltas_and_renamed(
    names: Iterable[str], sent: Arrays, trained: Arrays
) -> dict[str, Literal["zero", "other"]]:
    """Find trained arrays that are much closer to something else than to their input.

    ``"zero"`` means that the client returned a delta instead of new values. ``"other"``
    means that the array is close to a received array of another name, as when a client
    picks the best of several models.
    """
    alike: dict[tuple[int, ...], list[str]] = {}
    for name, x in sent.items():
        alike.setdefault(x.shape, []).append(name)
    chosen, bases = frozenset(names), dict[str, Literal["zero", "other"]]()
    for shape, every in alike.items():
        own = [i for i, name in enumerate(every) if name in chosen]
        if not own:
            continue
        parts = [sample_entries(sent[name]) for name in every]
        parts += [sample_entries(trained[every[i]]) for i in own]
        # Infinite entries, as in attention masks, are treated as 0.
        both = np.nan_to_num(np.stack(parts), posinf=0.0, neginf=0.0)
        before, after = both[: len(every)], both[len(every) :]
        to_own, to_zero = np.sum((after - before[own]) ** 2, 1), np.sum(after**2, 1)
        to_other = np.full(len(own), np.inf)
        if math.prod(shape) >= _MIN_ENTRIES and 1 < len(every) <= _MAX_SAME_SHAPE:
            # One matrix product gives the distances of all pairs cheaply. Centering
            # first avoids cancellation, so that equal arrays have distance 0.
            after, before = after - before.mean(0), before - before.mean(0)
            squares = np.sum(after**2, 1)[:, None] + np.sum(before**2, 1)
            to_other = np.min(squares - 2.0 * after @ before.T, 1).clip(0.0)
        for place, i in enumerate(own):
            # A small array is close to every small array without being derived from
            # one.
            if _NEARER * to_other[place] < min(to_own[place], to_zero[place]):
                bases[every[i]] = "other"
            elif _NEARER * to_zero[place] < to_own[place]:
                bases[every[i]] = "zero"
    return bases


def find_covariances_and_moments(
    names: Collection[str], sent: Arrays, trained: Arrays
) -> dict[str, str]:
    """Find arrays whose entries must be consistent with each other or another array.

    Returns
    -------
    dict
        The reason, by array name. ``"symmetric"``: matrices such as covariances, which
        must stay positive definite. ``"moments"``: an optimizer's second moments, which
        must not be zero where the first moments are nonzero. ``"squares"``: means and
        mean squares, whose small difference is a variance and must not become negative.
    """
    reasons = dict[str, str]()
    firsts: dict[tuple[int, ...], list[Entries]] = {}
    squares = dict[str, Entries]()
    means = _means_of_squares(names, trained)
    for name in names:
        old, new = sent[name], trained[name]
        part = sample_entries(new, _SAMPLE_SIZE)
        if name in means:
            reasons[name] = "squares"
        elif is_symmetric(new):
            reasons[name] = "symmetric"
        elif (part < 0.0).any():
            firsts.setdefault(new.shape, []).append(part**2)
        elif new.any() and (new >= 0.0).all() and (old >= 0.0).all() and not old.all():
            squares[name] = part
    # By the Cauchy-Schwarz inequality, the moments of one array satisfy m^2 <= c v.
    stacked = {shape: np.stack(parts) for shape, parts in firsts.items()}
    for name, part in squares.items():
        beside = stacked.get(trained[name].shape)
        if beside is not None and (beside <= _MOMENT_BOUND * part + 1e-30).all(1).any():
            reasons[name] = "moments"
    return reasons


def _means_of_squares(names: Collection[str], trained: Arrays) -> set[str]:
    """Find pairs of arrays that hold the means and the mean squares of the same data.

    In such a pair, the squared means explain most of the mean squares, and never exceed
    them.
    """
    alike, pairs = dict[tuple[int, ...], list[str]](), set[str]()
    for name in names:
        if trained[name].size >= _MIN_ENTRIES:
            alike.setdefault(trained[name].shape, []).append(name)
    for group in alike.values():
        x = np.stack([sample_entries(trained[name], _SAMPLE_SIZE) for name in group])
        # Compare the variance of each pair's difference with that of its first array.
        first, second = (part - part.mean(1, keepdims=True) for part in (x, x * x))
        varies, others = ((part * part).sum(1) for part in (first, second))
        unexplained = varies[:, None] + others - 2.0 * first @ second.T
        is_near = (unexplained < _MAX_UNEXPLAINED * varies[:, None]) & (
            x.min(1) >= 0.0
        )[:, None]
        for i, j in np.argwhere(is_near):
            if i != j and bool((x[i] - x[j] ** 2 >= -_EPSILON * x[i]).all()):
                pairs |= {group[i], group[j]}
    return pairs


def is_positive(x: NDArray[Any]) -> bool:
    """Return whether all entries are greater than zero."""
    return all_entries_satisfy(x, lambda part: part > 0.0)


def violates_non_negativity(x: NDArray[Any], arrives: NDArray[Any]) -> bool:
    """Return whether a non-negative array is decoded with negatives or new zeros."""
    if not all_entries_satisfy(x, lambda part: part >= 0.0):
        return False
    return bool(((arrives < 0.0) | ((arrives <= 0.0) & (x > 0.0))).any())


def has_one_sign(x: NDArray[Any]) -> bool:
    """Return whether all entries are non-negative, or all are non-positive."""
    return all_entries_satisfy(x, lambda part: part >= 0.0) or all_entries_satisfy(
        x, lambda part: part <= 0.0
    )


def distorts_one_signed(x: NDArray[Any], arrives: NDArray[Any], most: float) -> bool:
    """Return whether an array of one sign has a relative error above ``most``.

    Such arrays may be variances, probabilities or non-negative factors.
    """
    if not has_one_sign(x):
        return False
    with np.errstate(invalid="ignore"):  # for infinite entries
        return bool((np.abs(arrives - x) > most * np.abs(x)).any())


def is_symmetric_or_simplex(x: NDArray[Any]) -> bool:
    """Return whether an array holds symmetric matrices, or vectors that sum to one."""
    if x.size < 2 or not np.isfinite(x).all() or not x.any():
        return False
    sums = (x.sum(axis, dtype=np.float64) for axis in (0, -1))
    return is_symmetric(x) or (
        has_one_sign(x)
        and any(bool((np.abs(total - 1.0) <= _ROUNDING).all()) for total in sums)
    )


def loses_small_entries(x: Entries, lost: Entries) -> bool:
    """Return whether most entries are small relative to the RMS, and are being lost.

    This is typical of the weights of unscaled features. A shared quantization step is
    too coarse for most of them, so they would be sent late or never.
    """
    size, lost = abs(x), abs(lost)
    there = np.isfinite(size) & (size > 0.0)
    size, lost = size[there], lost[there]
    if not len(size) or np.median(size) >= _SMALL * np.sqrt(np.mean(size**2)):
        return False
    return bool(np.mean(np.minimum(lost / size, 1.0) ** 2) > _MAX_RELATIVE_ERROR)


def is_symmetric(x: NDArray[Any]) -> bool:
    """Return whether an array holds symmetric matrices in its last two dimensions."""
    if x.ndim < 2 or x.shape[-1] != x.shape[-2] or x.shape[-1] < 2 or not x.size:
        return False
    row, column = x[..., 0, :], x[..., :, 0]  # a quick test that rules out most arrays
    if np.abs(row - column).max() > 0.1 * np.abs(row).max():
        return False
    difference = np.abs(x - x.swapaxes(-1, -2)).max()
    return bool(difference <= _ROUNDING * np.abs(x).max())


def all_entries_satisfy(x: NDArray[Any], test: Callable[[NDArray[Any]], Any]) -> bool:
    """Return whether all entries pass a test, trying the first entries first."""
    return bool(test(x.reshape(-1)[:_QUICK_TEST_SIZE]).all() and test(x).all())
