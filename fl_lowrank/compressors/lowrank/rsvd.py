"""`Rsvd`: randomized truncated singular value decomposition.

References
----------
N. Halko, P.-G. Martinsson, J. Tropp, "Finding Structure with Randomness", SIAM Review
2011, arXiv 0909.4061: algorithms 4.4 and 5.1.

Differences: with ``energy``, the subspace is redrawn with twice as many columns until
it captures enough energy. Their algorithm 4.2 adds columns one at a time until a
probabilistic bound is met.
"""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from ...errors import SettingError
from ...numerics.entries import require_real
from ...numerics.linalg import range_finder, squared_norm, truncated_svd
from ...numerics.products import product
from ...rng import Rng
from ...types import State
from .ranks import MAX_ITERATIONS
from .svd import ByEnergy

#: Initial rank to try when the rank is selected by ``energy``.
FIRST_COLUMNS = 8


@dataclass(frozen=True)
class Rsvd(ByEnergy):
    """Low-rank approximation by randomized singular value decomposition.

    Guarantee: ``Contractive(r / min(m, n))`` in expectation over the Gaussian test
    matrix, and close to the best approximation in practice. With ``energy``,
    ``Contractive(energy)`` for every message. Wire cost: r (m + n) values. Time: O(m n
    (r + oversampling) (num_iterations + 1)).

    Parameters
    ----------
    rank, ratio, floats, energy
        Rank of the approximation; see `Ranked` and `ByEnergy`.
    oversampling : int
        Extra columns used by the range finder; they are not sent.
    num_iterations : int
        Power iterations; one suffices unless the spectrum decays slowly.

    Examples
    --------
    >>> import torch
    >>> from fl_lowrank import received
    >>> x = torch.tensor([[1.0, 2.0], [2.0, 4.0], [3.0, 6.0]])  # of rank 1
    >>> received(Rsvd(rank=1), x).round()
    tensor([[1., 2.],
            [2., 4.],
            [3., 6.]])
    """

    name: ClassVar[str] = "rsvd"
    example_specs: ClassVar[tuple[str, ...]] = ("rsvd(rank=4)", "rsvd(rank=16)")
    norm_nonincreasing: ClassVar[bool] = True

    oversampling: int = 8
    num_iterations: int = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.oversampling < 0 or not 0 <= self.num_iterations <= MAX_ITERATIONS:
            msg = (
                f"{self.name}: expected oversampling of at least 0 and num_iterations "
                f"of 0 to {MAX_ITERATIONS}, found {self.oversampling} and "
                f"{self.num_iterations}"
            )
            raise SettingError(msg)

    def factorise(
        self, matrix: Tensor, rank: int, state: State, rng: Rng
    ) -> tuple[Tensor, Tensor, State]:
        """Find an approximate range, then compute a truncated SVD within it."""
        require_real(self.name, matrix.dtype)
        matrix = self._widen(matrix)
        allowed = self.allowed(matrix)
        most = min(matrix.shape)
        target_rank = rank if allowed is None else FIRST_COLUMNS
        while True:
            columns = min(target_rank + self.oversampling, most)
            basis = range_finder(matrix, columns, self.num_iterations, rng)
            inside = product(basis.T, matrix)
            if allowed is None:
                break
            missed = squared_norm(matrix) - squared_norm(inside)
            if missed <= allowed or columns == most:
                allowed -= missed
                break
            target_rank *= 2
        left, right = truncated_svd(inside, rank, allowed)
        return product(basis, left), right, state
