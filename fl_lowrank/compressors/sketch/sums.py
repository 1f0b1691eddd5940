"""Aggregation of sketches: sum first, then decode once."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Self

from torch import Tensor

from ...errors import SketchError
from ...numerics.partial_sums import Addend, Sparse, Weighted
from ...types import Payload
from .payload import Recovered, SketchFields, sum_sketches
from .peeling import enough_cells


def recover_all(payload: Payload) -> Recovered:
    """Recover all entries of a sketch, or raise `SketchError`."""
    part = SketchFields.read(payload)
    found = part.recover()
    unpeeled, union = found.unpeeled.numel(), part.support.numel()
    if unpeeled:
        cells, enough = part.cells.numel(), enough_cells(union)
        share = union / payload.numel
        advice = (
            "choose another seed"
            if cells >= enough
            else f"{enough} cells suffice, set capacity={min(1.1 * share, 1.0):.3g}"
        )
        msg = (
            f"sketch: {unpeeled} of {union} entries cannot be recovered from {cells} "
            f"cells, {cells / union:.3f} per entry; {advice}; peel() returns the "
            "recoverable entries"
        )
        raise SketchError(msg, unpeeled=unpeeled, union=union, cells=cells)
    return found


@dataclass(frozen=True)
class Undecoded(Addend):
    """A sketch that is summed with others of the same settings before decoding.

    The term is not marked exact: a float32 message rounds values of more than 24 bits
    when it is decoded alone, but not as part of a sum.
    """

    exact: ClassVar[bool] = False
    has_known_norm: ClassVar[bool] = False

    payload: Payload
    settings: tuple[int, int]
    factor: float = 1.0

    @property
    def num_bytes(self) -> int:
        """See `Addend`."""
        return sum(
            field.value.nbytes
            for field in self.payload.fields.values()
            if isinstance(field.value, Tensor)
        )

    def squared_norm(self) -> float:
        """Return 0, since the norm of a sketch is unknown until it is decoded."""
        return 0.0

    def scaled(self, factor: float) -> Undecoded:
        """See `Addend`."""
        return replace(self, factor=self.factor * factor)

    @classmethod
    def merged(cls, parts: Sequence[tuple[Self, float]]) -> Sequence[Weighted]:
        """Sum sketches with equal weights and settings, and decode each sum once."""
        groups: dict[tuple[object, float], list[Payload]] = defaultdict(list)
        for part, weight in parts:
            groups[part.settings, part.factor * weight].append(part.payload)
        found = [(recover_all(sum_sketches(g)), w) for (_, w), g in groups.items()]
        return [(Sparse(f.numbers, f.positions), weight) for f, weight in found]

    @classmethod
    def add_many(cls, parts: Sequence[tuple[Self, float]], out: Tensor) -> None:
        """See `Addend`."""
        for part, weight in cls.merged(parts):
            part.add_many([(part, weight)], out)
