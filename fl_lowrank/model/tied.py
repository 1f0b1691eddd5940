"""Detects equal tensors in an update, such as tied weights, to send them only once.

A model may have one tensor under two names, like GPT-2's embedding and output layer.
Ties are detected by value in every update, so an app may untie tensors at any time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import TypeAlias

import torch
from torch import Tensor

from ..codecs.numbers import write_varint
from ..errors import WireError
from ..wire.framing import Reader
from ..wire.payloads import Layout, TensorLayout, layout_of

#: Smaller tensors are cheap enough to send twice.
_MIN_ENTRIES = 256
_SAMPLED = 32  # entries compared first; they rule out most pairs


#: A few entries of a tensor; tensors with different probes are not equal.
Probe: TypeAlias = tuple[float, ...]


def find_tie_candidates(layout: Layout) -> set[str]:
    """Return the large tensors that have the shape and dtype of another one."""
    counts = Counter(t for t in layout.values() if t.numel >= _MIN_ENTRIES)
    return {name for name, t in layout.items() if counts[t] > 1}


def probe_tensors(tensors: Mapping[str, Tensor]) -> dict[str, Probe]:
    """Return the probe of each tensor, with one transfer from a GPU for each layout."""
    alike: dict[TensorLayout, list[str]] = {}
    for name, t in layout_of(tensors).items():
        alike.setdefault(t, []).append(name)
    probes = dict[str, Probe]()
    for names in alike.values():
        every = [tensors[name].reshape(-1) for name in names]
        parts = torch.stack([x[:: len(x) // _SAMPLED] for x in every])
        probes.update(zip(names, map(tuple, parts.tolist()), strict=True))
    return probes


def find_tied_tensors(
    update: Mapping[str, Tensor], probes: Mapping[str, Probe]
) -> dict[str, str]:
    """Map each probed tensor that equals an earlier one to that tensor's name."""
    firsts: dict[tuple[TensorLayout, Probe], list[str]] = {}
    ties = dict[str, str]()
    for name, t in layout_of(update).items():
        if name in probes:
            others = firsts.setdefault((t, probes[name]), [])
            equal = (o for o in others if torch.equal(update[o], update[name]))
            if (first := next(equal, None)) is None:
                others.append(name)
            else:
                ties[name] = first
    return ties


def write_tied(names: Sequence[str], tied: Mapping[str, str]) -> bytes:
    """Encode the pairs of tied tensors by their positions in the model."""
    place = {name: i for i, name in enumerate(names)}
    pairs = [(place[name], place[tied[name]]) for name in names if name in tied]
    return b"".join(map(write_varint, (len(pairs), *chain.from_iterable(pairs))))


def read_tied(reader: Reader, names: Sequence[str]) -> dict[str, str]:
    """Decode what `write_tied` encoded; raise `WireError` if it is inconsistent."""
    ties, last = dict[str, str](), 0
    for _ in range(reader.varint(len(names) - 1, "the number of equal tensors")):
        place = reader.varint(len(names) - 1, "the place of a tensor")
        first = reader.varint(len(names) - 1, "the place of its equal")
        if not last < place > first or names[first] in ties:
            msg = (
                f"model: tensor {place} cannot be tied to {first}; the message is "
                "corrupted"
            )
            raise WireError(msg)
        ties[names[place]], last = names[first], place
    return ties
