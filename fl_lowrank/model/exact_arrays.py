"""Splits a layout by the rules on names and dtypes, which both ends apply alike."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache

import torch

from ..numerics.entries import working_dtype
from ..plan.facts import BUFFERS, OTHER_STATISTICS, NameFacts, Patterns, matches
from ..plan.rules import Mode, plan_by_name
from ..wire.payloads import TensorLayout


def is_exact(name: str, dtype: torch.dtype, patterns: Iterable[str] = ()) -> bool:
    """Return whether an array is sent exactly because of its dtype or name."""
    facts = NameFacts(name, dtype.is_floating_point, Patterns(tuple(patterns)))
    return plan_by_name(facts).mode is Mode.EXACT


def is_statistic(name: str, dtype: str) -> bool:
    """Return whether an array is a counter or running statistic, not a parameter."""
    is_float = dtype.startswith(("float", "complex"))
    return not is_float or matches(name, (*BUFFERS, *OTHER_STATISTICS))


def split_lossy_and_exact(
    model: Mapping[str, TensorLayout],
    patterns: Iterable[str] = (),
    ruled: Collection[str] = (),
) -> tuple[dict[str, TensorLayout], dict[str, TensorLayout]]:
    """Split a layout into the compressed arrays and the exact arrays.

    Updates of float16 arrays are computed and sent in float32.

    Parameters
    ----------
    model : Mapping
        Layouts of all arrays.
    patterns : iterable of str
        Patterns of exact arrays.
    ruled : collection of str
        Arrays that a rule names explicitly. Running statistics among them are
        compressed.
    """
    lossy, exact = _split(tuple(model.items()), tuple(patterns), frozenset(ruled))
    return dict(lossy), dict(exact)


# Cached, because all messages of a run have the same arrays.
@lru_cache(maxsize=16)
def _split(
    model: tuple[tuple[str, TensorLayout], ...],
    patterns: tuple[str, ...],
    ruled: frozenset[str],
) -> tuple[dict[str, TensorLayout], dict[str, TensorLayout]]:
    lossy, exact = {}, {}
    for name, tensor in model:
        is_ruled = name in ruled and not matches(name, patterns)
        if is_exact(name, tensor.dtype, patterns) and not (
            is_ruled and tensor.dtype.is_floating_point
        ):
            exact[name] = tensor
        else:
            lossy[name] = TensorLayout(tensor.shape, working_dtype(tensor.dtype))
    return lossy, exact
