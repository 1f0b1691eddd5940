"""Compress the delta between a model and the reference, and apply such deltas."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import lru_cache

import torch
from torch import Tensor

from ..compressors.allocation.waterfill import Waterfill
from ..compressors.quantization.sparse_dithering import MIN_ERROR
from ..model.codec import Layout, ModelCodec
from ..plan.values import MAX_MODEL_NMSE, compute_finer_nmse
from ..rng import Rng
from ..types import State, Tensors, all_finite
from ..wire.payloads import TensorLayout, num_bytes

#: Decoded deltas are cached for small models, where decoding takes as long as training.
_MAX_CACHED_MODEL_BYTES, _NUM_CACHED_DELTAS = 1_000_000, 8


def difference(model: Tensors, reference: Tensors, layout: Layout) -> dict[str, Tensor]:
    """Return ``model - reference`` in the dtypes of the layout.

    Equal entries yield 0, even if they are infinite or NaN.
    """
    change = {}
    for name, t in layout.items():
        new, old = model[name].to(t.dtype), reference[name].to(t.dtype)
        change[name] = new - old
        if not all_finite(change[name]):
            change[name][(new == old) | (new.isnan() & old.isnan())] = 0.0
    return change


def apply_delta(reference: Tensors, data: bytes, layout: Layout) -> dict[str, Tensor]:
    """Decode a delta and return the reference with the delta added.

    Raises
    ------
    WireError
        If ``data`` is not exactly one encoded update with this layout.
    """
    if num_bytes(layout) <= _MAX_CACHED_MODEL_BYTES:
        change = _decode_cached(data, tuple(layout.items()))
    else:
        change = ModelCodec.decode(data, layout)
    return {
        name: (reference[name].to(t.dtype) + change[name]).to(reference[name].dtype)
        for name, t in layout.items()
    }


@lru_cache(maxsize=_NUM_CACHED_DELTAS)
def _decode_cached(
    data: bytes, layout: tuple[tuple[str, TensorLayout], ...]
) -> Tensors:
    """Decode a delta once for all simulated clients that share this process."""
    return ModelCodec.decode(data, dict(layout))


@dataclass(frozen=True)
class CompressedDelta:
    """A compressed delta and the model that it reconstructs.

    Attributes
    ----------
    data : bytes
        The delta, encoded by `ModelCodec`.
    state : State
        State of the compressors after encoding.
    model : dict
        The reference plus the decoded delta.
    """

    data: bytes
    state: State
    model: dict[str, Tensor]


def compress_delta(
    model: Tensors,
    reference: Tensors,
    layout: Layout,
    codec: ModelCodec,
    state: State,
    rng: Rng,
    lossless: Collection[str] = (),
    relative: Collection[str] = (),
    *,
    limits_error: bool = True,
) -> CompressedDelta | None:
    """Compress the delta from a reference to a model.

    Parameters
    ----------
    model, reference : Mapping
        The arrays of the layout.
    layout : Layout
        Layout of the payload.
    codec : ModelCodec
        Compresses all arrays except the ``lossless`` ones.
    state, rng, lossless, relative
        See `ModelCodec.encode`.
    limits_error : bool
        Whether to encode again if the error exceeds `MAX_MODEL_NMSE`. This happens, for
        example, with adapters that are initialized to zero.

    Returns
    -------
    CompressedDelta or None
        None if the delta is not finite, that is, if an infinite or NaN entry changed.
    """
    change = difference(model, reference, layout)
    if not all(map(all_finite, change.values())):
        return None
    data, after = codec.encode(change, state, rng, lossless, relative)
    decoded = apply_delta(reference, data, layout)
    if not limits_error:
        return CompressedDelta(data, after, decoded)
    size = 0.0 if codec.common is None else _squared_norm(model[n] for n in layout)

    def nmse_of(other: Tensors) -> float:
        errors = (other[name] - model[name] for name in layout)
        return _squared_norm(errors) / size if size else 0.0

    error = nmse_of(decoded)
    if error > MAX_MODEL_NMSE:
        nmse = compute_finer_nmse(error, nmse_of(reference))
        finer = Waterfill(nmse=max(nmse, MIN_ERROR))
        codec = ModelCodec(finer, reads=codec.reads)
        data, after = codec.encode(change, state, rng, lossless, relative)
        decoded = apply_delta(reference, data, layout)
    return CompressedDelta(data, after, decoded)


def _squared_norm(tensors: Iterable[Tensor]) -> float:
    """Return the sum of the squares of all entries, computed in float64."""
    total = 0.0
    for x in tensors:
        total += float(torch.linalg.vector_norm(x, dtype=torch.float64)) ** 2
    return total
