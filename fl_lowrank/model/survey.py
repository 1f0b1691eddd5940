"""One pass over an update that gathers what the encoder must know of all tensors."""

from collections import Counter
from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from ..types import Tensors
from ..wire.framing import checksum
from ..wire.payloads import TensorLayout, layout_of, num_bytes
from .lazy import bytes_of
from .shards import map_shards, split_into_shards

_ZERO_PROBE_ENTRIES = 64  # entries checked first when testing for an all-zero tensor
#: Smaller tensors are cheap enough to send twice.
_MIN_TIED_ENTRIES = 256
_TIE_PROBE_ENTRIES = 32  # entries compared first; they rule out most pairs

#: A few entries of a tensor; tensors with different probes are not equal.
type _Probe = tuple[float, ...]


class Survey(NamedTuple):
    """Summaries of the tensors of an update.

    Attributes
    ----------
    zeros : list of str
        Names of the floating-point tensors that are entirely zero.
    norms : dict
        Euclidean norm of each floating-point tensor, if norms were requested.
    tied : dict
        Maps each tensor that equals an earlier one to that tensor's name, if ties were
        requested. Tensors in ``zeros`` are left out.
    """

    zeros: list[str]
    norms: dict[str, float]
    tied: dict[str, str]


def survey_update(update: Tensors, *, with_norms: bool, with_ties: bool) -> Survey:
    """Summarize an update; only tensors that are probably tied are loaded twice."""
    layout, survey = layout_of(update), Survey([], {}, {})
    counts = Counter(t for t in layout.values() if t.numel >= _MIN_TIED_ENTRIES)
    repeated = {t for t, count in counts.items() if with_ties and count > 1}
    summarize = partial(_summarize_shard, update, repeated, with_norms)
    shards, probes = split_into_shards(layout, layout), dict[str, _Probe]()
    for zeros, norms, probed in map_shards(summarize, shards, num_bytes(layout)):
        survey.zeros.extend(zeros)
        survey.norms.update(norms)
        probes.update(probed)
    # Sparse tensors share their probes, and comparing all pairs would take too long.
    uses = Counter(probes.values())
    originals = dict[tuple[TensorLayout, _Probe, bytes], list[str]]()
    for name in filter(probes.__contains__, layout):
        digest = checksum(bytes_of(update[name])) if uses[probes[name]] > 2 else b""
        others = originals.setdefault((layout[name], probes[name], digest), [])
        equal = (other for other in others if torch.equal(update[other], update[name]))
        if (first := next(equal, None)) is None:
            others.append(name)
        else:
            survey.tied[name] = first
    return survey


def _summarize_shard(
    update: Tensors,
    repeated: set[TensorLayout],
    with_norms: bool,
    names: tuple[str, ...],
) -> tuple[list[str], dict[str, float], dict[str, _Probe]]:
    """Return a shard's zero tensors, its norms, and the probes of repeated layouts.

    Values are transferred in batches, since each transfer synchronizes a GPU.
    """
    shard = {name: update[name] for name in names}
    floats = {n: x for n, x in shard.items() if x.is_floating_point()}
    zeros, norms = _find_zero_tensors(floats), dict[str, float]()
    if with_norms and floats:
        found = [torch.linalg.vector_norm(x.detach()) for x in floats.values()]
        norms = dict(zip(floats, torch.stack(found).tolist(), strict=True))
    alike, probes = dict[TensorLayout, list[str]](), dict[str, _Probe]()
    nonzero = shard.keys() - zeros
    for name, t in layout_of(shard).items():
        if t in repeated and name in nonzero:
            alike.setdefault(t, []).append(name)
    for t, same in alike.items():
        stride = t.numel // _TIE_PROBE_ENTRIES
        rows = torch.stack([shard[name].reshape(-1)[::stride] for name in same])
        probes.update(zip(same, map(tuple, rows.tolist()), strict=True))
    return zeros, norms, probes


def _find_zero_tensors(tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the tensors that have entries, all of which are zero."""
    names = [name for name, x in tensors.items() if x.numel()]
    for most in (_ZERO_PROBE_ENTRIES, None):  # a few entries rule out most tensors
        nonzero = [tensors[name].reshape(-1)[:most].any() for name in names]
        flags = torch.stack(nonzero).tolist() if nonzero else []
        names = [name for name, flag in zip(names, flags, strict=True) if not flag]
    return names
