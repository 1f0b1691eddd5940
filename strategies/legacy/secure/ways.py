"""Decides how each array is sent under secure aggregation.

An array is packed, or its differences are sent at the full width or in a window; see
`fl_lowrank.legacy.windows`. The server sees no client's update, so the choice follows
from the settings, the model that is sent, and the last sum.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fl_lowrank.compressors import F16
from fl_lowrank.defaults import PRESETS
from fl_lowrank.errors import SettingError
from fl_lowrank.feedback import EF, ByName, Plain
from fl_lowrank.legacy.windows import Ranges, SumSize, Window, choose_window
from fl_lowrank.plan.facts import BUFFERS, matches
from fl_lowrank.plan.guarantees import select_lines
from fl_lowrank.plan.rules import ArrayPlan, Reason
from fl_lowrank.plan.small_arrays import is_small
from fl_lowrank.sampling import Arrays

from ...messaging.run_state import RunState
from ...settings import Settings

#: The last sum of a smaller array says too little about the next one.
_MIN_WINDOWED_SIZE = 1024
#: A mean is close to the model if the update has at most this share of its square.
_CLOSE_SHARE = 0.5
#: The omitted bits are fetched if the rounding error exceeds either of these limits.
_MAX_NMSE, _MAX_NMSE_FACTOR = 0.3, 10.0
#: Random signs give a run this much longer than log2(size) in one of 500 arrays.
_UNLIKELY_RUN = 8
#: Zeros are compared with the entries that are at most so many steps away from zero.
_NEAR_STEPS = 4
_MIN_ZEROS = 16


class Width(Enum):
    """The narrowest way that the settings allow."""

    PACKED = auto()
    FULL = auto()
    WINDOW = auto()


@dataclass(frozen=True)
class LastSum:
    """What the server remembers of a round's sum.

    Attributes
    ----------
    sizes : Mapping
        The shape and the size of each array that had the shape that was sent, by index.
    num_sampled : int
        The clients that were sampled, of which fewer may have contributed.
    step, rounding : float
        The distance between two possible means, and Flower's largest rounding error.
    """

    sizes: Mapping[int, tuple[tuple[int, ...], SumSize]]
    num_sampled: int
    step: float
    rounding: float


def select_width(settings: Settings) -> Width:
    """Return what the settings mean under secure aggregation.

    Raises
    ------
    SettingError
        If a setting needs the clients' updates before they are masked.
    """
    uplink = settings.uplink
    assert uplink is not None
    compressors = (c for codec in uplink.codecs for c in codec.compressors)
    is_rounded = all(isinstance(compressor, F16) for compressor in compressors)
    is_auto = settings.auto_uplink
    feedback = settings.feedback
    methods = (
        dict(feedback.rules).values() if isinstance(feedback, ByName) else [feedback]
    )
    if not (is_auto or uplink.is_lossless or is_rounded):
        expected, found = 'uplink="auto", "identity()" or None', f'"{uplink.codec}"'
        advice = "Choose the precision with preset="
    elif not all(isinstance(method, EF | Plain) for method in methods):
        expected, found = 'feedback="ef" or "plain"', f'"{feedback}"'
        advice = "Omit feedback="
    elif uplink.personal:
        expected, found = "no personal=", str(list(uplink.personal))
        advice = "Leave those arrays out of the parameters that clients exchange"
    elif (
        uplink.is_lossless and settings.downlink is None and not settings.auto_downlink
    ):
        return Width.PACKED
    else:
        return Width.WINDOW if is_auto and not settings.is_private else Width.FULL
    msg = (
        f"Compressed: under secure aggregation, expected {expected}, found {found}, "
        f"which needs the updates before they are masked. {advice}"
    )
    raise SettingError(msg)


def select_target(state: RunState) -> float:
    """Return the NMSE of a window, relative to the last sum."""
    preset = PRESETS["precise"] if state.precision.has_variates else state.uplink.preset
    return preset.protections.window_nmse


def is_too_coarse(size: SumSize, nmse: float) -> bool:
    """Return whether a sum has shrunk so much that its rounding error is too large."""
    return size.noise > min(_MAX_NMSE, _MAX_NMSE_FACTOR * nmse) * size.signal


def choose_windows(
    model: Arrays, last: LastSum, ranges: Ranges, state: RunState, nmse: float | None
) -> tuple[Window | None, ...]:
    """Return each array's window, or None to pack it; without ``nmse``, full widths."""
    windows = list[Window | None]()
    for index, (name, x) in enumerate(model.items()):
        shape, size = last.sizes.get(index, (None, None))
        is_exact = x.dtype.kind != "f" or matches(name, state.uplink.exact)
        if (
            size is None
            or shape != x.shape
            or is_exact
            or not _is_close(size, state, ranges)
        ):
            windows.append(None)
        elif nmse is None or _needs_full_width(name, x, last):
            windows.append(ranges.full_width)
        else:
            growth = ranges.num_clients / last.num_sampled
            windows.append(choose_window(size, growth, nmse, ranges))
    return tuple(windows)


def has_unmatched_arrays(model: Arrays, last: LastSum) -> bool:
    """Return whether the last sum had no match for a large array of the model."""
    return any(
        last.sizes.get(index, (None, None))[0] != x.shape
        for index, x in enumerate(model.values())
        if x.dtype.kind == "f" and x.size >= _MIN_WINDOWED_SIZE
    )


def plan_downlink(model: Arrays, last: LastSum) -> dict[str, ArrayPlan]:
    """Return the plans that the clients would report, if they could see their updates.

    The server adds the differences to its own arrays. Where clients recompute values,
    such as counts or thresholds, the downlink's error would enter the mean.
    """
    plans = {}
    for name, x in model.items():
        if is_small(x.shape):
            reason = Reason.SMALL
        elif x.dtype.kind == "f" and _is_non_negative(x, last):
            reason = Reason.ONE_SIGN
        else:
            reason = Reason.DEFAULT
        plans[name] = ArrayPlan(reason.rule.mode, reason)
    return plans


def have_same_shapes(a: Sequence[NDArray[Any]], b: Sequence[NDArray[Any]]) -> bool:
    """Return whether one plan fits two models."""
    return [x.shape for x in a] == [x.shape for x in b]


def _is_close(size: SumSize, state: RunState, ranges: Ranges) -> bool:
    """Return whether a mean was near the model, give or take Flower's rounding.

    Flower's DP wrappers assume that it was, and no choice may reveal the sum before
    their noise.
    """
    limit = _CLOSE_SHARE * size.values + ranges.num_clients
    return state.settings.is_private or size.signal <= limit


def _needs_full_width(name: str, x: NDArray[Any], last: LastSum) -> bool:
    """Return whether the noise of a window could harm an array."""
    return (
        x.size < _MIN_WINDOWED_SIZE
        or is_small(x.shape)
        or matches(name, BUFFERS)
        or _is_non_negative(x, last)
        or _is_pruned(x, last.step)
        or _has_variances(x)
    )


def _is_non_negative(x: NDArray[Any], last: LastSum) -> bool:
    return float(x.min(initial=0.0)) >= -last.rounding


def _is_pruned(x: NDArray[Any], step: float) -> bool:
    """Return whether an array has zeros that Flower's rounding does not explain."""
    zeros = np.asarray(x == 0.0)
    count = np.count_nonzero(zeros)
    if not count:
        return False
    is_matrix = x.size not in x.shape
    if is_matrix and select_lines(zeros).any():
        return True
    reach = (_NEAR_STEPS + 0.5) * step
    near = np.count_nonzero((x < reach) & (x > -reach)) - count
    return bool(count > near / 2 + _MIN_ZEROS)  # four times what chance gives


def _has_variances(x: NDArray[Any]) -> bool:
    """Return whether a positive run or column is longer than chance explains."""
    length = x.size.bit_length() + _UNLIKELY_RUN
    positive = np.asarray(x > 0.0)
    if len(x) >= length and positive.reshape(len(x), -1).all(0).any():
        return True
    starts, covered = positive.reshape(-1), 1
    while covered < length:  # `starts` marks the runs of `covered` positive entries
        offset = min(covered, length - covered)
        starts = starts[:-offset] & starts[offset:]
        covered += offset
    return bool(starts.any())
