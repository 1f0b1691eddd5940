"""Orthonormal bases and truncated factorizations.

Everything runs on the device of its input. 16-bit tensors are computed in float32,
since neither the CPU nor CUDA can factorize them.
"""

import math
from contextlib import suppress
from functools import reduce
from typing import Literal

import numpy as np
import torch
from torch import Tensor

from ..rng import Rng
from .entries import largest_magnitude
from .products import product


def decompose(
    method: Literal["cholesky", "eigh", "qr", "svd"], a: Tensor, **options: bool
) -> tuple[Tensor, ...]:
    """Return the finite factors of a decomposition in ``torch.linalg``.

    PyTorch's routines can fail or return NaN on finite matrices, such as those with
    many zero rows. NumPy's implementation then takes over, in float64 on the CPU.

    Raises
    ------
    numpy.linalg.LinAlgError
        If both fail.
    """
    # PyTorch does not export this error for type checkers.
    with suppress(torch.linalg.LinAlgError):  # type: ignore[attr-defined]
        found = getattr(torch.linalg, method)(a, **options)
        factors = found if isinstance(found, tuple) else (found,)
        if _are_finite(factors):
            return factors
    with suppress(np.linalg.LinAlgError):
        found = getattr(np.linalg, method)(a.cpu().double().numpy(), **options)
        arrays = found if isinstance(found, tuple) else (found,)
        factors = tuple(torch.from_numpy(x).to(a) for x in arrays)
        if _are_finite(factors):
            return factors
    msg = (
        f"expected finite factors from {method} for shape {tuple(a.shape)}, but both "
        "PyTorch and NumPy failed; use waterfill, which can do without factors"
    )
    raise np.linalg.LinAlgError(msg)


def _are_finite(factors: tuple[Tensor, ...]) -> bool:
    """Check all factors with one read, since each read waits for a GPU."""
    return math.isfinite(reduce(torch.maximum, map(largest_magnitude, factors)))


def orthonormal(a: Tensor) -> Tensor:
    """Return an orthonormal basis, (m, r), whose span contains the columns of ``a``.

    Uses Householder QR, which, unlike Gram-Schmidt, gives an orthonormal result even
    for dependent or zero columns.
    """
    return decompose("qr", a)[0]


def squared_norm(a: Tensor) -> float:
    """Return the sum of squares of all entries, computed in float64."""
    return float(a.to(torch.float64).square().sum())


def smallest_sufficient_rank(squares: Tensor, allowed: float) -> int:
    """Return the smallest rank r >= 1 with ``sum(squares[r:]) <= allowed``.

    ``squares`` are float64 squared singular values in descending order.
    """
    tails = squares.flip(0).cumsum(0)
    return max(1, squares.numel() - int((tails <= allowed).sum()))


def truncated_svd(
    a: Tensor, rank: int, allowed: float | None = None
) -> tuple[Tensor, Tensor]:
    """Return the best rank-``rank`` factors ``left`` (m, r) and ``right`` (n, r).

    ``left @ right.T`` is the nearest matrix of that rank in Frobenius norm
    (Eckart and Young, 1936). With ``allowed``, the rank is the smallest one with at
    most this squared error instead. The singular values are split evenly, so both
    factors have the same scale; this matters when they are quantised.
    """
    u, s, vh = decompose("svd", a, full_matrices=False)
    if allowed is not None:
        rank = smallest_sufficient_rank(s.to(torch.float64).square(), allowed)
    root = s[:rank].sqrt()
    return u[:, :rank] * root, vh[:rank].T * root


def range_finder(a: Tensor, columns: int, num_iterations: int, rng: Rng) -> Tensor:
    """Find an orthonormal basis, (m, columns), that approximates the range of ``a``.

    Halko, Martinsson and Tropp, "Finding Structure with Randomness" (SIAM Review
    2011, arXiv 0909.4061), algorithm 4.4: Gaussian start, ``num_iterations`` power
    steps with an orthonormalisation at each half step.
    """
    start = rng.normal(a.shape[1], columns, device=a.device).to(a.dtype)
    q = orthonormal(product(a, start))
    for _ in range(num_iterations):
        q = orthonormal(product(a, orthonormal(product(a.T, q))))
    return q


def dominant_basis(a: Tensor, most: int, allowed: float) -> Tensor:
    """Return an orthonormal basis, (m, r), of the leading left singular vectors.

    r is the smallest rank whose squared error is at most ``allowed``, capped at
    ``most``. The basis is computed from the eigenvectors of the smaller Gram matrix,
    which in float64 resolves components down to 1e-8 of the norm; ``a`` must be
    float64.
    """
    tall = a.shape[0] > a.shape[1]
    squares, vectors = decompose("eigh", a.T @ a if tall else a @ a.T)
    squares = squares.flip(0).clamp(min=0.0)
    chosen = vectors.flip(1)[:, : min(most, smallest_sufficient_rank(squares, allowed))]
    return orthonormal(a @ chosen) if tall else chosen
