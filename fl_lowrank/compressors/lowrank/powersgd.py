"""Subspace iteration with a warm start: `PowerSgd`.

References
----------
T. Vogels, S. P. Karimireddy, M. Jaggi, "PowerSGD: Practical Low-Rank Gradient
Compression for Distributed Optimization", NeurIPS 2019, arXiv 1905.13727.

Differences: PowerSGD averages its factors over the workers in two all-reduce
operations. Here each client sends both of its factors in one message, and the server
sums the products. The factors are rotated, without changing their product, so that each
has orthogonal columns and matching columns have equal norms. This costs O(n r^2) and
helps a chained quantizer. A warm start that no longer captures the input is replaced by
a Gaussian one, so the guarantee of a cold start holds for every message.
"""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import SettingError
from ...numerics.entries import require_real
from ...numerics.linalg import orthonormal, truncated_svd
from ...numerics.products import product
from ...rng import Rng
from ...types import Shape, State
from .matrix_shape import matrix_shape
from .ranks import MAX_ITERATIONS
from .svd import LowRank


@dataclass(frozen=True)
class PowerSgd(LowRank):
    """PowerSGD: subspace iteration warm-started from the previous right factor.

    This is algorithm 1 of Vogels et al. (2019), with the differences listed in the
    module docstring. The right factor, of shape (n, r), is kept as state. Over several
    rounds it tracks the dominant subspace of the updates, so a single iteration comes
    close to the truncated SVD.

    Guarantee: ``Contractive(r / min(m, n))`` in expectation. A warm start that captures
    less than this fraction of the squared norm is replaced by a Gaussian one. Wire
    cost: r (m + n) values. Time: O(m n r num_iterations).

    Parameters
    ----------
    rank, ratio, floats
        Rank of the approximation; see `Ranked`.
    num_iterations : int
        Power iterations per message, at least 1.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([[1.0, 2.0], [2.0, 4.0], [3.0, 6.0]])  # of rank 1
    >>> received(PowerSgd(rank=1), x).round()
    tensor([[1., 2.],
            [2., 4.],
            [3., 6.]])
    """

    name: ClassVar[str] = "powersgd"
    example_specs: ClassVar[tuple[str, ...]] = ("powersgd(rank=4)", "powersgd(rank=16)")
    norm_nonincreasing: ClassVar[bool] = True

    num_iterations: int = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 1 <= self.num_iterations <= MAX_ITERATIONS:
            msg = (
                f"{self.name}: expected num_iterations of 1 to {MAX_ITERATIONS}, found "
                f"{self.num_iterations}"
            )
            raise SettingError(msg)

    def init(self, shape: Shape) -> State:
        """Return an (n, r) matrix of zeros, meaning that there is no warm start yet."""
        rank = self.columns(shape)
        if not self.pays(shape, rank):
            return {}
        return {"right": torch.zeros(matrix_shape(shape)[1], rank, dtype=torch.float32)}

    def factorise(
        self, matrix: Tensor, rank: int, state: State, rng: Rng
    ) -> tuple[Tensor, Tensor, State]:
        """Iterate from the warm start, or from a Gaussian one."""
        require_real(self.name, matrix.dtype)
        n = matrix.shape[1]
        start = state.get("right")
        share = rank / min(matrix.shape)
        enough = share * float(matrix.square().sum())
        if start is not None and start.shape == (n, rank) and bool(start.any()):
            left, right = self._iterate(matrix, start.to(matrix))
            if float(right.square().sum()) >= enough:
                return *_balance_factors(left, right), {"right": _normalize(right)}
        random_start = rng.normal(n, rank, device=matrix.device).to(matrix.dtype)
        left, right = self._iterate(matrix, random_start)
        return *_balance_factors(left, right), {"right": _normalize(right)}

    def _iterate(self, matrix: Tensor, right: Tensor) -> tuple[Tensor, Tensor]:
        left = matrix[:, : right.shape[1]]
        for _ in range(self.num_iterations):
            left = orthonormal(product(matrix, right))
            right = product(matrix.T, left)
        return left, right


def _balance_factors(left: Tensor, right: Tensor) -> tuple[Tensor, Tensor]:
    """Rebalance two factors, ``left`` orthonormal, without changing their product."""
    rotation, right = truncated_svd(right.T, left.shape[1])
    return product(left, rotation), right


def _normalize(right: Tensor) -> Tensor:
    """Normalize to unit norm in float32; a warm start needs only the direction."""
    norm = float(right.norm())
    return (right / norm if norm > 0.0 else right).to(torch.float32)
