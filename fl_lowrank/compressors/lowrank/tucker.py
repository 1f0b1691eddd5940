"""`Tucker`: compression to a small core tensor and one basis per dimension.

``C(x) = core x_1 U_1 x_2 ... x_N U_N`` with U_k of shape (n_k, r_k). A dimension with
full rank n_k has no basis and keeps its original coordinates.

References
----------
L. De Lathauwer, B. De Moor, J. Vandewalle, "A Multilinear Singular Value
Decomposition", SIAM J. Matrix Analysis 2000. N. Vannieuwenhoven, R. Vandebril,
K. Meerbergen, "A New Truncation Strategy for the Higher-Order Singular Value
Decomposition", SIAM J. Scientific Computing 2012: algorithm 3.1 (ST-HOSVD).

Differences: with ``accuracy``, the error budget that one dimension does not use passes
to the later dimensions. The basis vectors are scaled to the norms of their components
(see `tensor_format`).
"""

import math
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

TUCKER = Kind(
    19,
    "tucker",
    ("layout", "core", "bases"),
    (Coding.VARINTS, Coding.RAW, Coding.RAW),
    inner=("core", "bases"),
)


@dataclass(frozen=True)
class Tucker(TensorFormat):
    """Sequentially truncated higher-order singular value decomposition.

    Guarantee: ``Contractive(1 - accuracy^2)`` with ``accuracy``. With ``rank``,
    ``Contractive(delta)``, where delta is the product over the dimensions of ``r_k /
    min(n_k, r_1 ... r_(k-1) n_(k+1) ... n_N)``. Both hold for every message. The
    squared error is at most N times that of the best approximation of these ranks
    (Vannieuwenhoven et al., 2012). Wire cost: ``prod r_k + sum n_k r_k`` values,
    summing over dimensions with r_k < n_k; if that does not reduce the size, the tensor
    is sent uncompressed. Time: O(d n_k) per dimension.

    Parameters
    ----------
    rank, accuracy, order
        See `TensorFormat`; ``rank`` bounds each r_k.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([[1.0, 2.0], [2.0, 4.0], [3.0, 6.0]])  # of rank 1
    >>> received(Tucker(rank=1), x).round()
    tensor([[1., 2.],
            [2., 4.],
            [3., 6.]])
    """

    name: ClassVar[str] = "tucker"
    example_specs: ClassVar[tuple[str, ...]] = (
        "tucker(accuracy=0.5)",
        "tucker(accuracy=0.1)",
    )
    kind: ClassVar[Kind] = TUCKER

    @staticmethod
    def steps(dims: Shape, most: int) -> list[tuple[int, int]]:
        """Return the capped and the full rank of each dimension."""
        result, count = [], math.prod(dims)
        for n in dims:
            others = count // n
            bound = min(n, others)
            result.append((min(most, bound), bound))
            count = others * result[-1][0]
        return result

    @staticmethod
    def sizes(dims: Sequence[int], ranks: Sequence[int]) -> tuple[int, ...]:
        """Return the number of values in the core and in all bases."""
        pairs = zip(dims, ranks, strict=True)
        return math.prod(ranks), sum(n * r for n, r in pairs if r < n)

    @staticmethod
    def factorise(
        x: Tensor, most: int, allowed: float
    ) -> tuple[list[int], tuple[Tensor, ...]]:
        """Project each dimension in turn, moving it from the front to the back."""
        require_real(Tucker.name, x.dtype)
        bases, ranks = [x.new_empty(0)], []
        start, core = squared_norm(x), x.reshape(-1)
        for k, n in enumerate(x.shape):
            rest = allowed - (start - squared_norm(core))
            rows = core.reshape(n, -1)
            basis = dominant_basis(rows, most, max(rest, 0.0) / (x.ndim - k))
            ranks.append(basis.shape[1])
            if ranks[-1] < n:
                rows = basis.T @ rows
                bases.append((basis * rows.norm(dim=1)).reshape(-1))
            core = rows.T.reshape(-1)
        return ranks, (core, torch.cat(bases))

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Multiply the core by the basis of each dimension."""
        dims, ranks = read_layout(payload, bonds=0)
        sizes = Tucker.sizes(dims, ranks)
        core, bases = payload.tensor("core"), payload.tensor("bases")
        require_valid(
            all(r <= n for n, r in zip(dims, ranks, strict=True))
            and (core.numel(), bases.numel()) == sizes
            and sum(sizes) < payload.numel,
            payload,
            f"{core.numel()} and {bases.numel()} values for dimensions {dims} and "
            f"ranks {ranks}",
        )
        work = working_dtype(payload.dtype)
        out, at = core.to(work), 0
        for n, r in zip(dims, ranks, strict=True):
            rows = out.reshape(r, -1)
            if r < n:
                basis = unit_columns(bases[at : at + n * r].reshape(n, r), work)
                rows = exact_product(basis, rows, work)
                at += n * r
            out = rows.T.reshape(-1)
        return cast_and_reshape(payload, out)
