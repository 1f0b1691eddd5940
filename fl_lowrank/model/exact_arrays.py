"""Selects the arrays that are sent exactly because of their name or dtype."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from fnmatch import fnmatchcase
from functools import lru_cache

import torch

from ..numerics.entries import working_dtype
from ..wire.payloads import TensorLayout

#: BatchNorm running statistics, by their names in PyTorch.
BUFFERS = ("*running_mean", "*running_var", "*num_batches_tracked")
#: Running statistics in other frameworks, and the vectors of spectral normalization.
#: Requests list these patterns, because clients of the first release do not know them.
OTHER_STATISTICS = (
    *("*moving_mean", "*moving_var", "*moving_variance", "*batch_stats*"),
    *("*weight_u", "*weight_v", "*parametrizations.*._u", "*parametrizations.*._v"),
)


def is_exact(name: str, dtype: torch.dtype, patterns: Iterable[str] = ()) -> bool:
    """Return whether an array is sent exactly because of its dtype or name."""
    if not dtype.is_floating_point:
        return True
    return any(fnmatchcase(name, p) for p in (*BUFFERS, *patterns))


def is_statistic(name: str, dtype: str) -> bool:
    """Return whether an array is a counter or running statistic, not a parameter."""
    names = (*BUFFERS, *OTHER_STATISTICS)
    return not dtype.startswith(("float", "complex")) or any(
        fnmatchcase(name, pattern) for pattern in names
    )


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
        is_ruled = name in ruled and not any(fnmatchcase(name, p) for p in patterns)
        if is_exact(name, tensor.dtype, patterns) and not (
            is_ruled and tensor.dtype.is_floating_point
        ):
            exact[name] = tensor
        else:
            lossy[name] = TensorLayout(tensor.shape, working_dtype(tensor.dtype))
    return lossy, exact


def explicitly_matched(patterns: Iterable[str], names: Iterable[str]) -> frozenset[str]:
    """Return the arrays whose first matching pattern is more specific than ``*``."""
    patterns = tuple(patterns)
    first = ((n, next((p for p in patterns if fnmatchcase(n, p)), "*")) for n in names)
    return frozenset(name for name, pattern in first if pattern.strip("*"))
