"""Computation and rate-distortion selection of the leading singular components.

A *component* is a singular value with its two singular vectors. A matrix is sent as the
factors of its leading components, plus the entries that these leave. Only the vectors
of the shorter side are kept, so the matrices need not stay in RAM. Small matrices of
one shape are batched, since the call overhead of their products exceeds their cost.
"""

from functools import cached_property, lru_cache
from typing import NamedTuple

import numpy as np
import torch
from numpy.linalg import LinAlgError
from numpy.typing import NDArray
from torch import Tensor

from ...numerics.linalg import decompose, orthonormal
from ...numerics.products import multiply_batches
from ...rng import Rng
from ...sampling import spread_indices
from .entry_costs import EntryCosts, Floats, choose_dead_zones

type Ranks = NDArray[np.int64]

#: The Lagrange multiplier: the squared error, in squared steps, that one bit is worth.
_ERROR_PER_BIT = 0.1
#: Entries correct the rounding error of the factors, so the step of the longer factor
#: may grow to this many root mean squares of what the components leave.
_COARSE_STEP = 3.6
#: A value of variance v, in squared steps, takes about ``log2(1 + 16 v) / 2`` bits.
_SPREAD = 16.0
#: The entries that factors leave take a third of the time, so they are sent only if
#: that is worth this fraction of a matrix's bits.
_MIN_GAIN = 0.02
_HEADER_BITS = 48.0  # for the offset, shape and rank of a matrix
#: Components that one Krylov iteration adds.
_BLOCK = 32
#: Up to this many, all components are computed at once.
_MAX_DIRECT = 96
#: The last components computed are inaccurate, so only this fraction may be needed.
_USABLE = 0.75
#: Time grows with the rank, and entries send a further component almost as cheaply.
_MAX_COMPONENTS = 192
#: Energy below this many machine epsilons of a matrix's energy is rounding noise.
_NOISE = 8.0
#: Ridge term that keeps the least-squares system solvable if rounded rows are parallel.
_RIDGE = 1e-4
#: The sample of a matrix has at least so many entries and columns, and this fraction.
_SAMPLE_ENTRIES = 1 << 13
_SAMPLE_COLUMNS = 32
_SAMPLE_FRACTION = 1 / 64
#: A smaller NMSE cannot be computed as a difference of energies. For long matrices, the
#: limit grows with the rounding error of their products.
_MIN_KNOWN_ERROR = 1e-3
_MAX_NORM_LENGTH = 1 << 12


class RoundedFactors(NamedTuple):
    """The quantized factors of a matrix, one row for each component.

    Attributes
    ----------
    long, unit : Tensor
        The levels for the longer side, and their rows as the decoder normalizes them.
    short : Tensor
        The levels for the shorter side, in steps.
    error : float
        The squared error in squared steps; 0 if it has to be measured.
    """

    long: Tensor
    unit: Tensor
    short: Tensor
    error: float


class MatrixBatch:
    """The components of a batch of matrices, as far as they have been computed.

    Parameters
    ----------
    x : Tensor
        The matrices, of shape (matrices, shorter side, longer side). Methods with the
        argument ``x`` need the same values.
    has_remainder : bool
        Whether the entries that the factors leave can be sent.

    Attributes
    ----------
    energies : ndarray
        The squared norm of each matrix.
    ranks : ndarray
        The number of components to send for each matrix; see `select_ranks`.
    sends_entries : ndarray
        Whether each matrix sends the entries that its components leave.
    """

    def __init__(self, x: Tensor, *, has_remainder: bool) -> None:
        self._has_remainder = has_remainder
        _, self._short, self._long = x.shape
        energies = _sum_squares(x if x.stride(2) == 1 else x.mT).sum(dim=1)
        info = torch.finfo(x.dtype)
        self._noise = (_NOISE * info.eps * energies).clamp_min_(info.tiny)
        self.energies = energies.to("cpu", torch.float64).numpy()
        self.ranks = np.zeros(len(x), np.int64)
        self.sends_entries = np.ones(len(x), np.bool_)
        self._sample = sample = self._sample_columns(x)
        self._entries = EntryCosts(sample.flatten(1))
        #: The singular vectors of the shorter side, times their singular values.
        self._vectors = x.new_empty(len(x), self._short, 0)
        self._max_components = min(self._short, _MAX_COMPONENTS)
        try:
            self._compute_first_components(x)
        except LinAlgError:
            self._drop_components()
        if has_remainder:
            basis = self._select_basis(self._squares.shape[1] // 3 + 1)  # typical rank
            rest = sample - multiply_batches(basis, basis.mT @ sample)
            self._remainder = EntryCosts(rest.flatten(1))

    def _compute_first_components(self, x: Tensor) -> None:
        if self._short <= _MAX_DIRECT:
            squares, vectors = decompose("eigh", x @ x.mT)
            self._keep(squares, vectors * squares.clamp_min(0.0).sqrt()[:, None])
        else:
            probe = _draw_probe(self._short).to(x)
            # An iteration on the sample costs little, and improves the first block.
            image = self._sample @ (self._sample.mT @ probe)
            self._next = image + self._noise[:, None] * probe
            self._add_blocks(x, 2)

    def _drop_components(self) -> None:
        """Send the matrices without factors, because a decomposition has failed."""
        self._max_components = 0
        self._keep(self._noise[:, :0], self._vectors[:, :, :0])

    def _sample_columns(self, x: Tensor) -> Tensor:
        count = max(_SAMPLE_ENTRIES / self._short, _SAMPLE_FRACTION * self._long)
        places = spread_indices(self._long, max(int(count), _SAMPLE_COLUMNS))
        return x.index_select(2, torch.from_numpy(places).to(x.device))

    def _select_basis(self, rank: int) -> Tensor:
        """Return the leading singular vectors of the shorter side."""
        return self._vectors[:, :, :rank] * self._inverses[:, None, :rank]

    def _add_blocks(self, x: Tensor, count: int) -> None:
        """Extend the Nystrom approximation of ``x x^T`` by block Krylov iterations.

        The computation is deterministic, so a resumed run continues exactly as an
        uninterrupted one would.
        """
        known = self._vectors
        for _ in range(count):
            probe = orthonormal(self._next)[:, :, -_BLOCK:]
            image = ((probe.mT @ x) @ x.mT).mT - known @ (known.mT @ probe)
            squares, turn = decompose("eigh", probe.mT @ image)
            scales = squares.maximum(self._noise / _NOISE).rsqrt_()
            known = torch.cat([known, image @ (turn * scales[:, None])], dim=2)
            self._next = torch.cat([probe, image], dim=2)
        squares, turn = decompose("eigh", known.mT @ known)
        self._keep(squares, known @ turn)

    def _keep(self, squares: Tensor, vectors: Tensor) -> None:
        """Store components that are given in ascending order."""
        most = max_useful_rank(self._short, self._long)
        self._vectors = vectors.flip(2)
        squares = squares.flip(1)[:, :most]
        self._inverses = squares.maximum(self._noise).rsqrt_()
        found = torch.cat([self._noise, squares], dim=1)
        noise, own = np.hsplit(found.to("cpu", torch.float64).numpy(), [1])
        #: For each rank from 0: its last squared singular value, and the mean square of
        #: the entries that it leaves.
        self._squares = np.hstack([0.0 * noise, own * (own > noise / _NOISE)])
        left = self.energies - self._squares.cumsum(axis=1)
        self._left = left * (left > noise) / (self._short * self._long)

    def select_ranks(self, step: float) -> None:
        """Select the ranks that minimize the error plus the price of the bits.

        The longer factor's step is fixed as a multiple of the step. Otherwise, the size
        of a plan without entries would hardly respond to the step.
        """
        _, ranks, has_entries = self._find_best(np.array([step]))
        self.ranks = ranks[:, 0, 0]
        self.sends_entries = has_entries[:, 0, 0]
        self._planned_left = np.take_along_axis(self._left[:, None], ranks, 2)
        self._coarse = self._compute_long_step(self._planned_left / step**2)
        self._is_selected = np.arange(ranks.max()) < ranks
        self._step = step
        vars(self).pop("_planned", None)

    @cached_property
    def _planned(self) -> EntryCosts:
        """The costs of the entries that the selected ranks leave."""
        if not self.ranks[self.sends_entries].any():
            return self._entries
        basis, scales = self._prepare_long_factor(self._step)
        levels = ((basis * scales).mT @ self._sample).round_()
        sent = multiply_batches((basis / scales).nan_to_num_(0.0, 0.0, 0.0), levels)
        return EntryCosts((self._sample - sent).flatten(1))

    def choose_dead_zones(self, step: float) -> Floats:
        """Return the smallest entry that each matrix sends, in steps."""
        _, left = self._estimate_factors(np.array([step]), has_ranks=True)
        return choose_dead_zones(left)[:, 0, 0]

    @property
    def needs_components(self) -> bool:
        """Whether the selected ranks call for more components."""
        count = self._vectors.shape[2]
        return count < self._max_components and int(self.ranks.max()) > _USABLE * count

    def add_components(self, x: Tensor) -> None:
        """Compute another block of components, or two if nearly all are selected."""
        count = self._vectors.shape[2]
        is_far = self.ranks.max() > (1.0 + _USABLE) / 2.0 * count
        fits = count + _BLOCK < self._max_components
        try:
            self._add_blocks(x, 2 if is_far and fits else 1)
        except LinAlgError:
            self._drop_components()

    def estimate(self, steps: Floats, *, has_ranks: bool) -> Floats:
        """Estimate the bits and the squared error.

        Each is a total for each step and in its unit, at the selected or best ranks.
        """
        if has_ranks:
            bits, left = self._estimate_factors(steps, has_ranks=True)
            costs = self._add_costs(bits, (0.0 * left, left))
            if self.sends_entries.any():
                both = self._add_costs(bits, self._planned.estimate(left))
                costs = np.where(self.sends_entries[:, None, None], both, costs)
        else:
            costs, *_ = self._find_best(steps)
        found: Floats = costs.sum(axis=(1, 3))
        return found

    def _find_best(self, steps: Floats) -> tuple[Floats, Ranks, NDArray[np.bool_]]:
        """Return the costs, rank and use of entries that suit each matrix and step."""
        count = self._left.shape[1]
        bits, left = self._estimate_factors(steps, has_ranks=False)
        costs = self._add_costs(bits, (0.0 * left, left))
        costs[..., :1] = self._add_costs(0.0, self._entries.estimate(left[..., :1]))
        if self._has_remainder:
            both = self._add_costs(bits, self._remainder.estimate(left))
            costs = np.concatenate([costs, both[..., 1:]], axis=3)
        prices = np.full(costs.shape[3], _ERROR_PER_BIT)
        prices[1:count] *= 1.0 - _MIN_GAIN
        best = (prices * costs[0] + costs[1]).argmin(axis=2, keepdims=True)
        ranks = np.where(best < count, best, best - count + 1)
        return (
            np.take_along_axis(costs, best[None], 3),
            ranks,
            (best == 0) | (best >= count),
        )

    def _add_costs(self, bits: Floats | float, each: tuple[Floats, Floats]) -> Floats:
        """Return a matrix's bits and error, given factor bits and costs per entry."""
        count = self._short * self._long
        return np.array([bits + count * each[0], count * each[1]])

    def _estimate_factors(
        self, steps: Floats, *, has_ranks: bool
    ) -> tuple[Floats, Floats]:
        """Return the factors' bits, and the mean square that they leave in steps.

        The axes are the matrix, the step, and the rank: the selected one, or all.
        """
        m, n = self._short, self._long
        scales = steps[:, None] ** -2.0
        spread = self._squares[:, None] * (_SPREAD * scales)
        each = m * np.log2(1 + spread / m) + n * np.log2(1 + spread / n)
        every = np.arange(each.shape[2])
        if has_ranks:
            ranks = self.ranks[:, None, None]
            left = self._planned_left * scales
            bits = (each * (every <= ranks)).sum(axis=2, keepdims=True)
            coarse = self._coarse
        else:
            ranks = every
            left = self._left[:, None] * scales
            bits = each.cumsum(2)
            coarse = self._compute_long_step(left)
        bits = bits / 2.0 - ranks * n * np.log2(coarse) + _HEADER_BITS * (ranks > 0)
        return bits, left + ranks * (1.0 / n + coarse**2 / m) / 12.0

    def _prepare_long_factor(self, step: float) -> tuple[Tensor, Tensor]:
        """Return singular vectors, and their inverse steps; 0 beyond the rank."""
        scales = self._is_selected / (step * self._coarse)
        basis = self._select_basis(scales.shape[2])
        return basis, torch.from_numpy(scales).to(basis)

    def _compute_long_step(self, left: Floats) -> Floats:
        """Return the longer factor's step, given the mean square that a rank leaves."""
        coarse = self._has_remainder * _COARSE_STEP * np.sqrt(left)
        found: Floats = np.maximum(coarse, 1.0)
        return found

    def compute_factors(self, x: Tensor, step: float) -> list[RoundedFactors]:
        """Quantize the selected components of each matrix."""
        basis, scales = self._prepare_long_factor(step)
        long = ((basis * scales).mT @ x).round_()
        # Fit the other factor by least squares, to offset part of the rounding error.
        unit = long / _sum_squares(long).sqrt_().clamp_min_(1.0)
        gram = unit @ unit.mT
        gram.diagonal(dim1=1, dim2=2).add_(_RIDGE)
        projected = (unit @ x.mT).div_(step)
        try:
            short = torch.cholesky_solve(projected, decompose("cholesky", gram)[0])
        except LinAlgError:
            self._drop_components()
            self.select_ranks(step)
            short = projected  # no row of it is sent
        # The ridge term has shrunk the solution for orthogonal rows.
        short = short.mul_(1.0 + _RIDGE).round_()
        sent = short * (
            2.0 * projected - multiply_batches(gram, short) + _RIDGE * short
        )
        energies = self.energies[:, 0] / step**2
        errors = energies - sent.sum(dim=(1, 2)).numpy(force=True)
        least = max(_MIN_KNOWN_ERROR, _NOISE * self._long * torch.finfo(x.dtype).eps)
        errors[errors < least * energies] = 0.0
        return [
            RoundedFactors(
                long[i, :rank], unit[i, :rank], short[i, :rank], float(errors[i])
            )
            for i, rank in enumerate(self.ranks)
        ]


def _sum_squares(x: Tensor) -> Tensor:
    """Return the squared norm of each row of a batch, as a column.

    The rounding error of ``vector_norm`` grows with the length, so long rows are split.
    """
    parts = torch.split(x, _MAX_NORM_LENGTH, dim=2)
    norms = torch.stack([torch.linalg.vector_norm(part, dim=2) for part in parts], 2)
    return norms.square_().sum(dim=2, keepdim=True)


@lru_cache(maxsize=32)
def _draw_probe(rows: int) -> Tensor:
    """Return the random columns from which the Krylov iteration starts."""
    return Rng(0).normal(rows, _BLOCK)


def max_useful_rank(m: int, n: int) -> int:
    """Return the largest rank whose factors are smaller than an m x n matrix."""
    return min(m, n, (m * n - 1) // (m + n)) if m * n else 0
