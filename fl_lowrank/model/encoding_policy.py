"""The encoding policy: decides which arrays are compressed, and which are lossless.

Most arrays are compressed lossily. Before encoding, a list of rules selects the arrays
that must be lossless: `select_uplink_encodings` for updates, and
`select_lossless_downlink_arrays` with the clients' reports for the global model.
docs/lossless-arrays.md lists the rules in the same order. After encoding, the sender
checks its own decoded payload (`validate_uplink_reconstruction`,
`validate_downlink_reconstruction`), and encodes again any array that compression has
harmed. Such an array keeps its new encoding in
later rounds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from ..feedback import named
from ..sampling import Arrays, Entries, sample_entries
from ..types import State
from ..wire import protocol_versions
from ..wire.array_encoding import CODED, ArrayEncoding, EncodingMode
from ..wire.payloads import Layout
from ..wire.requests import Request
from . import array_kinds as kinds
from .codec import ModelCodec
from .exact_arrays import explicitly_matched, is_exact, split_lossy_and_exact
from .recomputed_arrays import find_recomputed_arrays

#: Reasons that a client stores, because its later updates need them before encoding.
_STORED_REASONS = "changes", "positive", "uneven"
#: Clients' reasons for lossless encoding that also apply to the downlink.
_DOWNLINK_REASONS = "positive", "moments", "squares", "symmetric"
#: Largest relative error of an array of one sign. The downlink is stricter: an uplink
#: error is corrected later, but an update computed from too large a value could make
#: the server's value negative.
_MAX_ERROR_UP, _MAX_ERROR_DOWN = 0.5, 0.1


@dataclass(frozen=True)
class TrainedArrays:
    """The arrays of a reply, before and after training.

    Attributes
    ----------
    layout : Layout
        Layout of all arrays of the reply.
    before, after : Mapping
        The arrays' values. Arrays that were not received start at zero, and
        personalized arrays count as unchanged.
    sent : Mapping
        The received arrays, except those returned with another shape or dtype.
    received, beside : collection of str
        Names of all received arrays, and of those in records other than the model's.
    """

    layout: Layout
    before: Arrays
    after: Arrays
    sent: Arrays
    received: Collection[str]
    beside: Collection[str]


def select_uplink_encodings(
    arrays: TrainedArrays, request: Request, state: State
) -> tuple[Layout, dict[str, ArrayEncoding], State]:
    """Select the uplink encoding of each array; the first matching rule decides.

    ``state`` holds the findings of earlier updates. Returns the layouts of the
    compressed updates, the encodings of all arrays that the request does not require to
    be exact, and the findings to store for the next update.
    """
    codec, chooses = (
        ModelCodec(request.codec),
        request.reads >= protocol_versions.OWN_WAYS,
    )
    ruled = explicitly_matched(codec.patterns, arrays.layout)
    lossy, _ = split_lossy_and_exact(
        arrays.layout, request.exact, ruled if request.rules else ()
    )
    names = [name for name in lossy if name in arrays.sent]
    own, notes = find_recomputed_arrays(names, arrays.before, arrays.after, state)
    bases = (
        kinds.find_deltas_and_renamed(names, arrays.sent, arrays.after)
        if chooses
        else {}
    )
    # Nothing can be removed from an aggregated feedback state. Only a strategy that
    # weights replies itself can add deltas to its model; others get the mean model.
    moves_out = chooses and not named(request.feedback).has_share
    adds = moves_out and request.unweighed and not request.zero_step

    encodings = dict[str, ArrayEncoding]()
    for name, t in lossy.items():
        old, new = arrays.before[name], arrays.after[name]
        is_change = adds and bases.get(name) == "zero"
        why = "changes" if is_change else ""
        # A rule can compress a new array, but not one whose shape or dtype has changed.
        is_new = name not in arrays.sent and (
            name in arrays.received or name not in ruled
        )
        if chooses and (is_new or kinds.is_infinite(old, new)):
            encoding = ArrayEncoding("exact")
        elif name in ruled:
            mode: EncodingMode = "ruled" if is_exact(name, t.dtype) else "coded"
            encoding = ArrayEncoding(
                mode, why or ("ruled" if name in own else ""), is_change
            )
        elif is_change:  # zeros in a delta do not mean pruning
            encoding = ArrayEncoding("coded", why, is_change)
        elif bases.get(name) == "other":
            encoding = ArrayEncoding("exact", "other")
        elif chooses and kinds.is_mask_or_pruned(old, new):
            encoding = ArrayEncoding("exact")
        elif name in own:
            encoding = ArrayEncoding("exact" if moves_out else "lossless", "own")
        elif f"positive/{name}" in state and kinds.is_positive(old):
            encoding = ArrayEncoding("lossless", "positive")
        # Control variates start at zero, so it is not yet known how clients use them.
        elif name in arrays.beside and not old.any():
            encoding = ArrayEncoding("lossless")
        else:
            encoding = CODED
        encodings[name] = encoding
    lossy = {name: t for name, t in lossy.items() if encodings[name].mode != "exact"}
    rest = [name for name in lossy if not encodings[name].why]
    for name, why in kinds.find_covariances_and_moments(
        rest, arrays.before, arrays.after
    ).items():
        if name not in ruled:
            encodings[name] = ArrayEncoding("lossless", why)
    for name in _using_shared_step(encodings, codec):
        if f"uneven/{name}" in state:
            encodings[name] = _relative_encoding(encodings[name], arrays.before[name])
    return lossy, encodings, notes


def select_lossless_downlink_arrays(model: Arrays, *, is_first: bool) -> Iterator[str]:
    """Yield the arrays of the global model whose values require lossless encoding.

    Before the first reply has arrived, this includes all arrays of one sign.
    """
    for name, x in model.items():
        if (is_first and kinds.has_one_sign(x)) or kinds.is_symmetric_or_simplex(x):
            yield name


@dataclass
class LosslessReports:
    """Collects the clients' reports of lossless arrays, for the downlink."""

    _counts: Counter[str] = field(default_factory=Counter)
    _replaced: set[str] = field(default_factory=set)
    _num_replies: int = 0

    def add(
        self, encodings: Mapping[str, ArrayEncoding], known: Collection[str]
    ) -> None:
        """Record a reply's encodings; ``known`` are the arrays of the global model."""
        for name, encoding in encodings.items():
            if encoding.why == "own" and name in known:
                # Detecting this takes several updates, so one report is enough.
                self._replaced.add(name)
            is_best = encoding.why == "other"  # the client picked one of several models
            if encoding.why in _DOWNLINK_REASONS or (
                encoding.mode == "exact" and not is_best
            ):
                self._counts[name] += 1
        self._num_replies += 1

    def pop_majority(self) -> set[str]:
        """Return the arrays that a majority has reported since the last call."""
        most = {name for name, n in self._counts.items() if 2 * n > self._num_replies}
        self._counts.clear()
        self._num_replies = 0
        return most | self._replaced


def validate_uplink_reconstruction(
    arrays: TrainedArrays,
    encodings: Mapping[str, ArrayEncoding],
    codec: ModelCodec,
    reconstruct: Callable[[str], NDArray[Any]],
    sample_residual: Callable[[str], Entries | None],
) -> tuple[dict[str, ArrayEncoding], State]:
    """Check a client's decoded payload, and change the encoding of harmed arrays.

    Returns all encodings, and the findings to store for the next update. Signs are
    checked only in strictly positive arrays: an array with zeros is clamped, and the
    server keeps it in its range. An explicit rule is followed even if it does harm; the
    server then logs a warning.

    Parameters
    ----------
    arrays, encodings, codec
        The arrays, and how they were encoded.
    reconstruct : callable
        Returns an array as the server would decode it.
    sample_residual : callable
        Returns a `sample_entries` of an array's residual, or None if the client keeps
        none.
    """
    ruled = explicitly_matched(codec.patterns, encodings)
    harmed = dict[str, ArrayEncoding]()
    stepped = _using_shared_step(encodings, codec)
    for name, encoding in encodings.items():
        old, new = arrays.before[name], arrays.after[name]
        if name in ruled:
            may_fall = kinds.is_positive(old) or kinds.is_positive(new)
            is_open = encoding.mode != "exact" and not encoding.why
            if (
                is_open
                and may_fall
                and kinds.violates_non_negativity(new, reconstruct(name))
            ):
                harmed[name] = replace(encoding, why="ruled")
        elif (
            encoding == CODED
            and kinds.is_positive(old)
            and kinds.distorts_one_signed(new, reconstruct(name), _MAX_ERROR_UP)
        ):
            harmed[name] = ArrayEncoding("lossless", "positive")
        elif (
            name in stepped
            and (residual := sample_residual(name)) is not None
            and kinds.loses_small_entries(sample_entries(new), residual)
        ):
            harmed[name] = _relative_encoding(encoding, old)
    encodings = {**encodings, **harmed}
    noted = (
        f"{encoding.why}/{name}"
        for name, encoding in encodings.items()
        if encoding.why in _STORED_REASONS
    )
    return encodings, dict.fromkeys(noted, torch.zeros(1))


def validate_downlink_reconstruction(
    model: Arrays, reconstruction: Arrays
) -> dict[str, ArrayEncoding]:
    """Check a decoded global model; return new encodings for the harmed arrays."""
    harmed = dict[str, ArrayEncoding]()
    for name, x in model.items():
        with np.errstate(invalid="ignore"):  # for infinite entries
            error = sample_entries(x) - sample_entries(reconstruction[name])
        if kinds.distorts_one_signed(x, reconstruction[name], _MAX_ERROR_DOWN):
            harmed[name] = ArrayEncoding("lossless", "positive")
        elif kinds.loses_small_entries(sample_entries(x), error):
            harmed[name] = ArrayEncoding("relative", "uneven")
    return harmed


def _using_shared_step(
    encodings: Mapping[str, ArrayEncoding], codec: ModelCodec
) -> set[str]:
    """Return the arrays that may leave the shared step; none under a size limit."""
    if codec.common is None or codec.common.nmse is None:
        return set()
    ruled = explicitly_matched(codec.patterns, encodings)
    return {n for n, encoding in encodings.items() if encoding.mode == "coded"} - ruled


def _relative_encoding(encoding: ArrayEncoding, before: NDArray[Any]) -> ArrayEncoding:
    """Return an encoding that quantizes each entry relative to its magnitude.

    An array that was received as zeros may be requested only once, as feature
    statistics are, so it is returned losslessly.
    """
    return replace(
        encoding, mode="relative" if before.any() else "lossless", why="uneven"
    )
