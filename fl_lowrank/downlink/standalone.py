"""Codes arrays on their own, for a client that holds nothing to code them against.

This serves the initial model, clients without a recent reference, arrays that have
changed their shapes, and models that only one client receives. Such an array takes
about a fifth of its size.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from ..compressors import Ecsq
from ..model.codec import Layout, ModelCodec
from ..model.lazy import NumpyViews, merge, provide_zeros, select
from ..plan.downlink import plan_initial_arrays, review_plans
from ..plan.facts import Patterns
from ..types import Compressor, Contractive, Exact, Tensors, all_finite
from ..wire.payloads import layout_of
from ..wire.protocol_versions import CORRECTIONS
from .delta import Delta, working_layout

#: The error of an array that is coded on its own, at about six bits per entry.
START_NMSE = 0.0005
START = Ecsq(nmse=START_NMSE)
#: Upper bound on the size of such an array, as a fraction of its bytes.
START_RATIO = 0.2
#: Smaller models are sent uncompressed, because their metadata would cost as much.
MIN_MODEL_BYTES = 1 << 14


def list_infinite(arrays: Tensors) -> list[str]:
    """Return the arrays with entries that are not finite, which no delta can hold."""
    return [name for name in arrays if not all_finite(arrays[name])]


def encode_standalone(
    arrays: Tensors,
    codec: ModelCodec,
    lossless: Collection[str] = (),
    *,
    keeps_variances: bool = False,
) -> tuple[bytes, Tensors]:
    """Encode arrays as a delta from zeros; return it with the arrays that it restores.

    Arrays of `list_infinite` are zero in the delta, and must be sent beside it.

    Parameters
    ----------
    arrays : Mapping
        Floating-point arrays.
    codec : ModelCodec
        The downlink's codec, whose rules hold where they are more precise than `START`.
    lossless : collection of str
        Arrays that must arrive exactly.
    keeps_variances : bool
        See `Delta`.
    """
    stored, infinite = layout_of(arrays), select(arrays, list_infinite(arrays))
    finite, layout = (
        merge(arrays, provide_zeros(layout_of(infinite))),
        working_layout(stored),
    )
    views = NumpyViews(finite)
    delta = Delta(
        provide_zeros(stored),
        layout,
        lambda _: finite,
        plan_initial_arrays(views, takes_corrections=codec.reads >= CORRECTIONS),
        partial(review_plans, model=views, patterns=Patterns()),
        lossless=_list_lossless(codec, layout).union(lossless),
        keeps_variances=keeps_variances,
    )
    data = delta.compress(codec.with_compressors(_choose_compressor))
    assert data is not None  # all entries are finite
    return data, merge(delta.result, infinite)


def _list_lossless(codec: ModelCodec, layout: Layout) -> set[str]:
    return layout.keys() - codec.lossy_names(layout)


def _choose_compressor(compressor: Compressor) -> Compressor:
    """Return `START`, unless a compressor guarantees a smaller error."""
    found = compressor.guarantee((MIN_MODEL_BYTES,))
    is_precise = isinstance(found, Contractive) and 1.0 - found.delta < START_NMSE
    return compressor if is_precise or isinstance(found, Exact) else START
