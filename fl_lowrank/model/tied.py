"""The byte format of the list of equal tensors in an update, which are sent once.

A model may have one tensor under two names, like GPT-2's embedding and output layer.
`survey` detects ties by value in every update, so an app may untie tensors at any time.
"""

from collections.abc import Mapping, Sequence
from itertools import chain

from ..codecs.numbers import write_varint
from ..errors import WireError
from ..wire.framing import Reader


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
