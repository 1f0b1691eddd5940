"""Detects equal tensors in an update, such as tied weights, to send them only once.

A model may have one tensor under two names, like GPT-2's embedding and output layer.
Ties are detected by value in every update, so an app may untie tensors at any time.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import chain

import torch
from torch import Tensor

from ..codecs.numbers import write_varint
from ..errors import WireError
from ..wire.framing import Reader
from ..wire.payloads import TensorLayout, layout_of

#: Smaller tensors are cheap enough to send twice.
_MIN_ENTRIES = 256
_SAMPLED = 32  # entries compared first; they rule out most pairs


def find_tied_tensors(
    update: Mapping[str, Tensor], excluded: Collection[str]
) -> dict[str, str]:
    """Map each tensor that equals an earlier one to that tensor's name."""
    alike: dict[TensorLayout, list[str]] = {}
    for name, t in layout_of(update).items():
        if t.numel >= _MIN_ENTRIES and name not in excluded:
            alike.setdefault(t, []).append(name)
    ties = dict[str, str]()
    for names in alike.values():
        if len(names) == 1:
            continue
        every = [update[name].reshape(-1) for name in names]
        parts = torch.stack([x[:: len(x) // _SAMPLED] for x in every])
        firsts: dict[tuple[float, ...], list[str]] = {}
        for name, part in zip(names, parts.tolist(), strict=True):  # one transfer
            others = firsts.setdefault(tuple(part), [])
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
