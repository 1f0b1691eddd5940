"""Tensors that equal others of their update, as tied weights do, and travel once.

A model may have one tensor under two names, as GPT-2 has its embedding. Only numbers
tell, so tensors that an app unties are told apart from then on.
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

#: Smaller tensors cost next to nothing, however often they travel.
_LEAST = 256
_SAMPLED = 32  # entries that tell most tensors apart


def tied_in(update: Mapping[str, Tensor], excluded: Collection[str]) -> dict[str, str]:
    """Name the tensors that equal earlier ones, with these; leave out some."""
    alike: dict[TensorLayout, list[str]] = {}
    for name, t in layout_of(update).items():
        if t.numel >= _LEAST and name not in excluded:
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
    """Write which tensors of a model equal which others."""
    place = {name: i for i, name in enumerate(names)}
    pairs = [(place[name], place[tied[name]]) for name in names if name in tied]
    return b"".join(map(write_varint, (len(pairs), *chain.from_iterable(pairs))))


def read_tied(reader: Reader, names: Sequence[str]) -> dict[str, str]:
    """Read what `write_tied` wrote; `WireError` if it makes no sense."""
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
