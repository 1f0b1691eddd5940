"""One pass over an update that gathers what the encoder must know of all tensors."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor

from ..types import Tensors
from ..wire.payloads import layout_of, num_bytes
from .shards import map_shards, split_into_shards
from .tied import Probe, find_tie_candidates, probe_tensors

_ZERO_PROBE_ENTRIES = 64  # entries checked first when testing for an all-zero tensor


@dataclass(frozen=True)
class Survey:
    """Summaries of the tensors of an update.

    Attributes
    ----------
    zeros : list of str
        Names of the floating-point tensors that are entirely zero.
    norms : dict
        Euclidean norm of each floating-point tensor, if norms were requested.
    probes : dict
        A few entries of each tensor that may equal another; see `tied`.
    """

    zeros: list[str] = field(default_factory=list)
    norms: dict[str, float] = field(default_factory=dict)
    probes: dict[str, Probe] = field(default_factory=dict)

    @classmethod
    def of(cls, update: Tensors, *, with_norms: bool) -> Survey:
        """Summarize an update, loading each tensor once."""
        layout, survey = layout_of(update), cls()
        summarize = partial(_summarize, update, find_tie_candidates(layout), with_norms)
        shards = split_into_shards(layout, layout)
        for part in map_shards(summarize, shards, num_bytes(layout)):
            survey.zeros.extend(part.zeros)
            survey.norms.update(part.norms)
            survey.probes.update(part.probes)
        return survey


def _summarize(
    update: Tensors, candidates: set[str], with_norms: bool, names: tuple[str, ...]
) -> Survey:
    """Summarize one shard, with few transfers, since each synchronizes a GPU."""
    shard = {name: update[name] for name in names}
    floats = {n: x for n, x in shard.items() if x.is_floating_point()}
    norms = dict[str, float]()
    if with_norms and floats:
        found = [torch.linalg.vector_norm(x.detach()) for x in floats.values()]
        norms = dict(zip(floats, torch.stack(found).tolist(), strict=True))
    probes = probe_tensors({n: x for n, x in shard.items() if n in candidates})
    return Survey(_find_zero_tensors(floats), norms, probes)


def _find_zero_tensors(tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the tensors that have entries, all of which are zero."""
    names = [name for name, x in tensors.items() if x.numel()]
    for most in (_ZERO_PROBE_ENTRIES, None):  # a few entries rule out most tensors
        nonzero = [tensors[name].reshape(-1)[:most].any() for name in names]
        flags = torch.stack(nonzero).tolist() if nonzero else []
        names = [name for name, flag in zip(names, flags, strict=True) if not flag]
    return names
