"""Matrices with a known spectrum, and the low-rank methods that compress them."""

import torch
from torch import Tensor

import fl_lowrank as fll
from fl_lowrank import PowerSgd, Rsvd, Svd
from fl_lowrank.numerics.linalg import orthonormal

METHODS = (Svd(4), Rsvd(4), PowerSgd(4))


def spectrum(values: Tensor, m: int, n: int, key: int = 0) -> Tensor:
    """Return a random m x n matrix with these singular values."""
    r = len(values)
    rng = fll.rng.stream(30, key)
    u = orthonormal(rng.child("u").normal(m, r).to(torch.float64))
    v = orthonormal(rng.child("v").normal(n, r).to(torch.float64))
    return (u * values) @ v.T


def harmonic(m: int, n: int) -> Tensor:
    return spectrum(1.0 / torch.arange(1, min(m, n) + 1, dtype=torch.float64), m, n)
