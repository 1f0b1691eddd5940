"""Encodes a message, reviews what the receiver would decode, and encodes again.

Updates, deltas of the global model and the initial model all pass `encode_and_review`.
It changes only what the review has found, so all other rules of a spec string hold.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from numpy.typing import NDArray

from ..compressors.allocation.waterfill import Waterfill
from ..compressors.quantization.sparse_dithering import MIN_ERROR
from ..errors import InputError
from ..plan.rules import USUAL_REASONS, ArrayPlan, Mode, Reason
from ..plan.values import (
    MAX_MODEL_NMSE,
    compute_finer_nmse,
    compute_squared_norm,
    is_negligible,
)
from ..sampling import Arrays
from .codec import ModelCodec

#: Corrections change with the encoding, so they get this multiple of their last size.
_RESERVE_FACTOR = 1.25
_PAYLOAD_HEADER_BYTES = 12


class Draft(ABC):
    """A message while it is encoded. The methods refer to its last encoding.

    Attributes
    ----------
    plans : Mapping
        The plan of each array.
    model : Mapping
        The arrays relative to whose norm the error is limited.
    limits_error : bool
        Whether the message grows if its error would exceed `MAX_MODEL_NMSE`.
    data, corrections : bytes
        The encoded update, and its packed corrections.
    signal : float
        The squared norm of the encoder's input, in the model's units.
    default_nmse : float, optional
        The error target without a size limit or the compact preset; None if neither is
        in use. A refined message is no finer than this target would have made it.
    """

    plans: Mapping[str, ArrayPlan]
    model: Arrays
    limits_error: bool
    data: bytes = b""
    corrections: bytes = b""
    signal: float = 0.0
    default_nmse: float | None = None

    def select_names(self, mode: Mode) -> list[str]:
        """Return the arrays that are planned with a mode."""
        return [name for name, plan in self.plans.items() if plan.mode is mode]

    @abstractmethod
    def encode(self, codec: ModelCodec) -> None:
        """Encode the arrays as their plans say; set `data` and `signal`."""

    @abstractmethod
    def read_input(self, name: str) -> NDArray[Any]:
        """Return what the encoder was given of an array, in the model's units."""

    @abstractmethod
    def compute_error(self, name: str) -> NDArray[Any]:
        """Return the part of `read_input` that the receiver does not get."""

    @abstractmethod
    def review(self, *, is_refined: bool) -> None:
        """Plan again with the decoded arrays, which may have a refined step."""

    @abstractmethod
    def correct(self) -> None:
        """Set `corrections` for the last encoding."""


def encode_and_review(draft: Draft, codec: ModelCodec) -> None:
    """Encode a draft until its error is tolerable and no plan changes; then correct it.

    Each pass refines the step, which happens once, or leaves fewer arrays compressed.
    """
    is_refined = False
    codec = _reserve_for_small_arrays(draft, codec)
    while True:
        draft.encode(codec)
        if draft.limits_error and not is_refined:
            finer = _find_finer(draft, codec)
            if finer is not None:
                codec = codec.with_shared_compressor(finer)
                is_refined = True
                continue
        modes = [plan.mode for plan in draft.plans.values()]
        draft.review(is_refined=is_refined)
        if modes == [plan.mode for plan in draft.plans.values()]:
            break
    draft.correct()
    with suppress(InputError):  # the limit is too small; the server logs the excess
        _fit_corrections(draft, codec)


def _reserve_for_small_arrays(draft: Draft, codec: ModelCodec) -> ModelCodec:
    """Make room within a hard size limit for small arrays beside the update."""
    if (limit := codec.size_limit) is None:
        return codec
    size = sum(
        draft.model[name].nbytes + _PAYLOAD_HEADER_BYTES
        for name, plan in draft.plans.items()
        if plan.reason is Reason.SMALL and plan.base is None
    )
    return codec.with_size_limit(limit - size) if 2 * size < limit else codec


def _fit_corrections(draft: Draft, codec: ModelCodec) -> None:
    """Make room for the corrections within a hard size limit, up to half of it."""
    if (limit := codec.size_limit) is None:
        return
    allowed = max(limit, len(draft.data))  # lossless arrays may come on top
    reserved = 0
    while len(draft.data) + len(draft.corrections) > allowed:
        reserved = int(_RESERVE_FACTOR * max(len(draft.corrections), reserved)) + 8
        if 2 * reserved > limit:
            return
        draft.encode(codec.with_size_limit(limit - reserved))
        draft.correct()


def _find_finer(draft: Draft, codec: ModelCodec) -> Waterfill | None:
    """Return a compressor that keeps the error small relative to the model.

    Returns None if the error is small enough already, or if the model is zero. Only the
    arrays of the shared compressor count, since no other is replaced.
    """
    names = [n for n, p in draft.plans.items() if p.reason in USUAL_REASONS]
    names = [name for name in names if codec.is_common(name)]
    if is_negligible(draft.signal, map(draft.model.__getitem__, names)):
        return None
    size = compute_squared_norm(map(draft.model.__getitem__, names))
    error = compute_squared_norm(map(draft.compute_error, names))
    if not 0.0 < MAX_MODEL_NMSE * size < error:
        return None
    signal = compute_squared_norm(map(draft.read_input, names))
    nmse = compute_finer_nmse(error / size, signal / size, draft.default_nmse)
    return Waterfill(nmse=max(nmse, MIN_ERROR))
