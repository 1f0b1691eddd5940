"""`TensorTrain`: compression by the tensor-train decomposition.

``C(x)[i_1, ..., i_N] = G_1[i_1] G_2[i_2] ... G_N[i_N]``, a product of matrices, with
cores G_k of shape (r_(k-1), n_k, r_k) and r_0 = r_N = 1.

References
----------
I. Oseledets, "Tensor-Train Decomposition", SIAM J. Scientific Computing 2011:
algorithm 1 (TT-SVD) and theorem 2.2. A. Novikov, D. Podoprikhin, A. Osokin, D. Vetrov,
"Tensorizing Neural Networks", NIPS 2015, arXiv 1509.06569: matrices with their
dimensions split.

Differences: with ``accuracy``, the error budget that one step does not use passes to
the later steps. The columns of all cores but the last are scaled to the norms of their
components (see `tensor_format`). The row and column dimensions of a matrix are not
paired.
"""

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...numerics.entries import require_real, working_dtype
from ...numerics.linalg import dominant_basis, squared_norm
from ...numerics.products import exact_product
from ...types import Coding, Kind, Payload, Shape
from ..common import cast_and_reshape, require_valid
from .tensor_format import TensorFormat, read_layout, unit_columns

TRAIN = Kind(
    20, "train", ("layout", "cores"), (Coding.VARINTS, Coding.RAW), inner=("cores",)
)


@dataclass(frozen=True)
class TensorTrain(TensorFormat):
    """Tensor-train decomposition by successive SVDs of the unfoldings (TT-SVD).

    Guarantee: ``Contractive(1 - accuracy^2)`` with ``accuracy``. With ``rank``,
    ``Contractive(delta)``, where delta is the product over k < N of ``r_k / min(r_(k-1)
    n_k, n_(k+1) ... n_N)``. Both hold for every message. The squared error is at most N
    - 1 times that of the best approximation of these ranks (Oseledets, 2011). Wire
    cost: ``sum r_(k-1) n_k r_k`` values; if that does not reduce the size, the tensor
    is sent uncompressed. Time: O(d r n_k) per step.

    Parameters
    ----------
    rank, accuracy, order
        See `TensorFormat`; ``rank`` bounds each r_k. With ``order=2`` and a matrix,
        this is the truncated singular value decomposition.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([[1.0, 2.0], [2.0, 4.0], [3.0, 6.0]])  # of rank 1
    >>> received(TensorTrain(rank=1), x).round()
    tensor([[1., 2.],
            [2., 4.],
            [3., 6.]])
    """

    name: ClassVar[str] = "tensor_train"
    example_specs: ClassVar[tuple[str, ...]] = (
        "tensor_train(accuracy=0.5)",
        "tensor_train(accuracy=0.1)",
    )
    kind: ClassVar[Kind] = TRAIN

    @staticmethod
    def steps(dims: Shape, most: int) -> list[tuple[int, int]]:
        """Return the capped and the full rank between each pair of adjacent cores."""
        result, before, after = [], 1, math.prod(dims)
        for n in dims[:-1]:
            after //= n
            bound = min(before * n, after)
            result.append((min(most, bound), bound))
            before = result[-1][0]
        return result

    @staticmethod
    def sizes(dims: Sequence[int], ranks: Sequence[int]) -> tuple[int, ...]:
        """Return the total size of the cores, which share one field."""
        chain = zip((1, *ranks), dims, (*ranks, 1), strict=True)
        return (sum(a * n * b for a, n, b in chain),)

    @staticmethod
    def factorise(
        x: Tensor, most: int, allowed: float
    ) -> tuple[list[int], tuple[Tensor, ...]]:
        """Split off one core at a time by a truncated SVD."""
        require_real(TensorTrain.name, x.dtype)
        cores, ranks = [], [1]
        start, rest = squared_norm(x), x.reshape(1, -1)
        for k, n in enumerate(x.shape[:-1]):
            left = allowed - (start - squared_norm(rest))
            rows = rest.reshape(ranks[-1] * n, -1)
            basis = dominant_basis(rows, most, max(left, 0.0) / (x.ndim - 1 - k))
            rest = basis.T @ rows
            cores.append((basis * rest.norm(dim=1)).reshape(-1))
            ranks.append(basis.shape[1])
        return ranks[1:], (torch.cat((*cores, rest.reshape(-1))),)

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Contract the cores from both ends, always extending the smaller product.

        No intermediate product has more entries than the tensor.
        """
        dims, ranks = read_layout(payload, bonds=1)
        (size,) = TensorTrain.sizes(dims, ranks)
        cores, before = payload.tensor("cores"), 1
        for n, r in zip(dims, ranks, strict=False):
            before *= n
            fits = r <= min(before, payload.numel // before)
            require_valid(fits, payload, f"ranks {ranks} for dimensions {dims}")
        require_valid(
            cores.numel() == size < payload.numel,
            payload,
            f"{cores.numel()} values for dimensions {dims} and ranks {ranks}",
        )
        work = working_dtype(payload.dtype)
        shapes = list(zip((1, *ranks), dims, (*ranks, 1), strict=True))
        parts = torch.split(cores, [a * n * b for a, n, b in shapes])
        middle = deque(
            unit_columns(part.reshape(a * n, b), work).reshape(a, n, b)
            for part, (a, n, b) in zip(parts[:-1], shapes, strict=False)
        )
        left, right = middle.popleft()[0], parts[-1].to(work).reshape(-1, dims[-1])
        while middle:
            if len(left) <= right.shape[1]:
                core = middle.popleft()
                left = exact_product(left, core.flatten(1), work)
                left = left.reshape(-1, core.shape[2])
            else:
                core = middle.pop()
                right = exact_product(core.flatten(0, 1), right, work)
                right = right.reshape(len(core), -1)
        return cast_and_reshape(payload, exact_product(left, right, work))
