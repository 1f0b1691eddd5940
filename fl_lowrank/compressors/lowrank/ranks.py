"""Rank selection for low-rank compressors: a fixed rank, or a budget of values."""

import math
from abc import abstractmethod
from dataclasses import dataclass, field
from typing import ClassVar

from ...errors import SettingError
from ...types import Compressor, Shape

DEFAULT_RANK = 4
#: Spec strings arrive over the network; this limit bounds the work they can request.
MAX_ITERATIONS = 100


@dataclass(frozen=True)
class Ranked(Compressor):
    """Base class of compressors with a rank, set by at most one of these parameters.

    Parameters
    ----------
    rank : int, optional
        Rank of the approximation, at least 1. Defaults to 4 if no parameter is given.
    ratio : float, optional
        Number of values sent divided by the number of entries (the inverse of the
        compression ratio), in (0, 1]. Selects the largest rank within this budget, at
        least 1.
    floats : int, optional
        Number of values sent per tensor. Selects the largest rank within this budget,
        at least 1.
    """

    composable: ClassVar[bool] = True

    rank: int | None = None
    ratio: float | None = field(default=None, kw_only=True)
    floats: int | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        options = self.ways()
        given = {name: value for name, value in options.items() if value is not None}
        if len(given) > 1:
            found = " and ".join(f"{name}={value}" for name, value in given.items())
            msg = f"{self.name}: expected one of {', '.join(options)}, found {found}"
            raise SettingError(msg)
        if self.rank is not None and self.rank < 1:
            msg = f"{self.name}: expected a rank of at least 1, found {self.rank}"
            raise SettingError(msg)
        if self.ratio is not None and not 0.0 < self.ratio <= 1.0:
            msg = f"{self.name}: expected a ratio in (0, 1], found {self.ratio}"
            raise SettingError(msg)
        if self.floats is not None and self.floats < 1:
            msg = f"{self.name}: expected floats of at least 1, found {self.floats}"
            raise SettingError(msg)

    def ways(self) -> dict[str, float | None]:
        """Return the mutually exclusive parameters that determine the rank."""
        return {"rank": self.rank, "ratio": self.ratio, "floats": self.floats}

    @staticmethod
    @abstractmethod
    def column_cost(shape: Shape) -> int:
        """Return the number of values sent per unit of rank."""

    def columns(self, shape: Shape) -> int:
        """Return the rank for this shape, even if it would not reduce the size."""
        budget = self.floats
        if self.ratio is not None:
            budget = math.floor(self.ratio * math.prod(shape))
        if budget is not None:
            return max(budget // max(self.column_cost(shape), 1), 1)
        return DEFAULT_RANK if self.rank is None else self.rank

    def pays(self, shape: Shape, columns: int) -> bool:
        """Return whether this rank needs fewer values than the uncompressed tensor."""
        return columns * self.column_cost(shape) < math.prod(shape)
