"""Computation and rate-distortion selection of the leading singular components.

A *component* is a singular value with its two singular vectors. Computing components
costs their number times the size of the matrix, and the number worth sending grows with
that size. For a wide matrix (shorter side above 1,024), only the largest components are
therefore computed, and the residual is sent entrywise. Small matrices of the same shape
are batched, since the call overhead of such small products exceeds their cost.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Sequence
from functools import cached_property, lru_cache
from typing import ClassVar, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ...numerics.entries import sample_vector
from ...numerics.linalg import orthonormal
from ...numerics.products import product_dtype
from ...rng import Rng
from ...sampling import spread_indices

Floats = NDArray[np.float64]

#: The Lagrange multiplier: the squared error, in squared steps, that one bit is worth.
_ERROR_PER_BIT = 0.15
#: An entropy-coded value of variance v, in squared steps, takes about
#: ``log2(1 + 12 v) / 2`` bits, so a vector of n values with squared norm s takes
#: ``n log(1 + 12 s / n) / log(4)``.
_SPREAD = 12.0
_HEADER_BITS = 48.0  # for the offset, shape and rank of a matrix
#: Columns of the initial random-sign basis, and the number of block Krylov iterations.
#: With less, components of real updates are missed or inaccurate; more hardly helps.
_BLOCK, _KRYLOV_ITERATIONS = 16, 2
#: Compute more components than are sent, since the last ones computed are inaccurate.
_MIN_SURPLUS, _OVERSAMPLING = 1.15, 8
#: Fraction of a squared singular value found if many are similar.
_CAPTURED_FRACTION = 0.75
_NUM_QUANTILES = 80  # normal quantiles that model the values of a component
#: Ridge term that keeps the least-squares system solvable if rounded rows are parallel.
_RIDGE = 1e-4
_SAMPLE = 1 << 11  # entries sampled to estimate the cost of all entries
#: Minimum magnitude, in steps, of a residual entry that is sent. Such entries are
#: sparse, so the indices of smaller ones would cost more than they save.
RESIDUAL_THRESHOLD = 0.9
#: Fraction of the factors' rounding error that remains after the least-squares refit.
_ERROR_AFTER_REFIT = 0.5
_WIDE = 1 << 10  # a matrix is wide if its shorter side exceeds this
#: A wide matrix sends at most one in this many of its components.
_WIDE_RANK_DIVISOR = 10
#: A matrix of a shard is treated as wide if its shorter side exceeds the first number,
#: and more than one in the second number of its components would be sent.
_LARGE, _HIGH_RANK_DIVISOR = 1 << 8, 4
_RESIDUAL_CHUNK = 1 << 20  # entries of the residual computed at a time
MAX_BATCHED_ENTRIES = 1 << 18  # tensors larger than this are not copied into a batch
#: Grid of log2 root mean squares, in steps, on which the residual's cost is estimated.
_LOG_RMS_GRID = np.arange(-6.0, 12.5, 0.5)


class Piece(NamedTuple):
    """A segment of the concatenated vector: its offset, and a matrix or a vector."""

    begin: int
    entries: Tensor

    @property
    def end(self) -> int:
        """The offset of the next piece."""
        return self.begin + self.entries.numel()


class RankChoice(NamedTuple):
    """The components selected for a batch of matrices at one step.

    Attributes
    ----------
    squares : ndarray
        Squared singular values; estimates if more are needed than were computed.
    counts : ndarray
        Number of components to send for each matrix.
    is_known : bool
        Whether enough components have been computed.
    """

    squares: Floats
    counts: NDArray[np.int64]
    is_known: bool


class MatrixBatch:
    """A batch of matrices of one shape, and the components computed so far.

    Attributes
    ----------
    pieces : sequence of Piece
        The matrices, with their offsets in the concatenated vector.
    sends_residual : bool
        Whether the residual of the components is also sent, entrywise.

    Parameters
    ----------
    pieces : sequence of Piece
        One or more matrices with the same shape, up to transposition. A rank-1
        factorization must have fewer values than the matrix.
    """

    sends_residual: ClassVar[bool] = False
    _surplus: ClassVar[float] = 1.5
    _krylov_iterations: ClassVar[int] = _KRYLOV_ITERATIONS

    def __init__(self, pieces: Sequence[Piece]) -> None:
        self.pieces = pieces
        # Transpose so that rows run along the longer side; a single matrix is not
        # copied.
        lying = [x.T if len(x) > x.shape[1] else x for _, x in pieces]
        found = torch.stack(lying) if len(lying) > 1 else lying[0][None]
        self._wide = found.to(product_dtype(found))
        _, self._short, self._long = found.shape
        self._max_rank = max_useful_rank(self._short, self._long)
        norms = torch.linalg.vector_norm(found, dim=(1, 2))
        self._energies = norms.to("cpu", torch.float64).square().numpy()
        sampled = np.divmod(
            spread_indices(self._short * self._long, _SAMPLE), self._long
        )
        i, j = self._sampled = [torch.from_numpy(x) for x in sampled]
        self._samples = found[:, i, j].to("cpu", torch.float64).numpy()
        self._costs = dict[float, tuple[Floats, Floats]]()
        self._choices = dict[float, RankChoice]()  # valid for the current components
        # Small matrices use the size estimate of release 0.3, so that runs started with
        # that release resume with the same steps.
        self._normal: Floats | None = None
        if self._short > (1 + _KRYLOV_ITERATIONS) * _BLOCK:
            self._normal = _normal_quantiles(self._short, self._long)
            signs = _initial_basis(self._short, _BLOCK).to(self._wide)
            self._basis = signs.expand(len(pieces), -1, -1)
            self._projected = self._basis.mT @ self._wide
            for _ in range(self._krylov_iterations):
                self._krylov_step(self._projected[:, -_BLOCK:])
        else:
            self._projected = self._wide
        self._decompose()

    def _krylov_step(self, start: Tensor) -> None:
        """Extend the basis of the search subspace by one block Krylov iteration.

        Multiplying the matrix by the rows in ``start`` amplifies its leading
        components.
        """
        # Orthonormalize with the old basis, since the new block may lie in its span.
        led = (start @ self._wide.mT).mT  # faster than transposing first
        found = orthonormal(torch.cat([self._basis, led], dim=2))
        found = found[:, :, -start.shape[1] :]
        self._basis = torch.cat([self._basis, found], dim=2)
        self._projected = torch.cat([self._projected, found.mT @ self._wide], dim=1)

    def _decompose(self) -> None:
        """Compute the components within the basis, and estimate the remaining spectrum.

        For a large matrix the components are approximate. The computation is
        deterministic, so a resumed run continues exactly as an uninterrupted one would.

        The basis starts with random signs. The overlap of a component with that
        starting block estimates how many singular values it represents (Lanczos
        quadrature: G. Golub, J. Welsch, "Calculation of Gauss Quadrature Rules", Math.
        Comp. 1969).
        """
        squares, vectors = torch.linalg.eigh(self._projected @ self._projected.mT)
        self._vectors = vectors.flip(2)
        self._choices.clear()
        shares = self._vectors[:, :_BLOCK].square().sum(dim=1)
        both = torch.stack([squares.flip(1).clamp_min_(0.0), shares])
        found, counts = both.to("cpu", torch.float64).numpy()
        self._squares = self._estimated_squares = found[:, : self._max_rank]
        if found.shape[1] < self._short:
            counts *= self._short / _BLOCK
            are_many = counts >= 2.0
            counts[~are_many] = 1.0  # an isolated singular value
            middles = np.log(np.cumsum(counts, axis=1) - counts / 2.0)
            known = np.where(are_many, _CAPTURED_FRACTION, 1.0) * found
            known = np.minimum.accumulate(known, axis=1)
            logs = np.log(known.clip(sys.float_info.min))
            ranks = np.log(np.arange(0.5, self._max_rank))
            guessed = [np.interp(ranks, *x) for x in zip(middles, logs, strict=True)]
            self._estimated_squares = np.exp(guessed)

    def limit_rank(self, step: float) -> MatrixBatch:
        """Return this batch, or its `WideMatrix` if the step needs a high rank.

        Most components of a high rank describe noise, which residual entries send in
        fewer bytes and less time.
        """
        if self.sends_residual or len(self.pieces) > 1 or self._short <= _LARGE:
            return self
        squares = self._estimated_squares / step**2
        rank = (squares > _ERROR_PER_BIT * self._component_bits(squares)).sum()
        return self._with_residual if _HIGH_RANK_DIVISOR * rank > self._short else self

    @cached_property
    def _with_residual(self) -> WideMatrix:
        """The same matrix as a `WideMatrix`, which continues from the same basis."""
        wide = WideMatrix.__new__(WideMatrix)
        vars(wide).update(vars(self), _choices={})
        wide._decompose()
        return wide

    def ensure_components(self, step: float) -> bool:
        """Compute more components if this step needs them; return True if so."""
        choice = self._cached_choice(step)
        if choice.is_known:
            return False
        count = int(choice.counts.max())
        columns = math.ceil(self._surplus * count) + _OVERSAMPLING
        if columns < self._short:
            self._extend_basis(columns - self._projected.shape[1])
        else:
            self._projected = self._wide  # use the full space
        self._decompose()
        return True

    def _extend_basis(self, count: int) -> None:
        """Extend the basis by ``count`` columns."""
        self._krylov_step(_sketch_rows(self._wide, count))

    def estimate_bits(self, step: float) -> tuple[float, float]:
        """Estimate the bits of the factorized matrices, and of the entrywise ones.

        Components that have not been computed yet are extrapolated.
        """
        squares, counts, _ = self._cached_choice(step)
        by_components = sum(
            self._bits_by_components(own[:count] / step**2, step)
            for own, count in zip(squares, counts, strict=True)
            if count
        )
        bits, _ = self._costs_of_entries(step)
        by_entries = self._short * self._long * float(bits[counts == 0].sum())
        return by_components, by_entries

    def _bits_by_components(self, squares: Floats, step: float) -> float:
        """Estimate a factorized matrix's bits from its squared singular values."""
        del step
        if self._normal is None:
            return float(self._component_bits(squares).sum()) + _HEADER_BITS
        # All values of the factors share one entropy code.
        numbers = np.sqrt(squares)[:, None] * self._normal
        bits = estimate_level_entropy(np.rint(numbers, out=numbers).reshape(1, -1))
        return len(squares) * (self._short + self._long) * float(bits[0])

    def _cached_choice(self, step: float) -> RankChoice:
        """Select how many components of each matrix to send, given those computed."""
        if step not in self._choices:
            squares = self._estimated_squares
            counts = self._select_ranks(squares, step)
            # The last computed components are inaccurate, so require a surplus.
            needed = _MIN_SURPLUS * int(counts.max()) + _OVERSAMPLING
            is_known = self._projected.shape[1] >= min(needed, self._short)
            if is_known and squares is not self._squares:
                squares = self._squares
                counts = self._select_ranks(squares, step)
            self._choices[step] = RankChoice(squares, counts, is_known)
        return self._choices[step]

    def _select_ranks(self, squares: Floats, step: float) -> NDArray[np.int64]:
        """Return the rank to send for each matrix, given its squared singular values.

        The rank is 0 for a matrix that is cheaper to send entrywise.
        """
        squares = squares / step**2
        bits = self._component_bits(squares)
        are_sent = squares > _ERROR_PER_BIT * bits
        counts = are_sent.sum(axis=1)
        own_bits = (bits * are_sent).sum(axis=1) + _HEADER_BITS
        errors = self._energies / step**2 - (squares * are_sent).sum(axis=1)
        errors += counts * (self._short + self._long) / 12.0
        entry_bits, entry_errors = self._costs_of_entries(step)
        by_entries = (
            self._short * self._long * (entry_errors + _ERROR_PER_BIT * entry_bits)
        )
        found: NDArray[np.int64] = counts * (
            errors + _ERROR_PER_BIT * own_bits < by_entries
        )
        return found

    def _component_bits(self, squares: Floats) -> Floats:
        """Estimate each component's bits from its squared singular value in steps."""
        spread = _SPREAD * squares
        short, long = (
            side / math.log(4.0) * np.log1p(spread / side)
            for side in (self._short, self._long)
        )
        total: Floats = short + long
        return total

    def estimate_entrywise_bits(self, step: float) -> float:
        """Estimate the bits needed to send all matrices entrywise."""
        return self._short * self._long * float(self._costs_of_entries(step)[0].sum())

    def _costs_of_entries(self, step: float) -> tuple[Floats, Floats]:
        """Estimate the bits and squared error per entry; cached for each step."""
        if step not in self._costs:
            self._costs[step] = estimate_entrywise_cost(self._samples / step)
        return self._costs[step]

    def factors(self, step: float) -> Iterator[MatrixFactors]:
        """Yield the quantized factors of the matrices that are not sent entrywise."""
        while self.ensure_components(step):
            pass
        counts = self._cached_choice(step).counts
        most = int(counts.max())
        if not most:
            return
        rows = (self._vectors[:, :, :most].mT @ self._projected).div_(step).round_()
        if counts.min() < most:
            are_sent = np.arange(most) < counts[:, None]
            rows *= torch.from_numpy(are_sent).to(rows)[:, :, None]
        # Refit the other factor by least squares, to compensate for part of the
        # rounding error.
        norms = torch.linalg.vector_norm(rows, dim=2, keepdim=True)
        unit = rows / norms.clamp_min_(1.0)
        gram = unit @ unit.mT
        gram.diagonal(dim1=1, dim2=2).add_(_RIDGE)
        # The ridge term shrinks the solution for orthogonal rows by this factor.
        inverse = torch.cholesky_inverse(torch.linalg.cholesky(gram))
        other = inverse.mul_((1.0 + _RIDGE) / step) @ (unit @ self._wide.mT)
        rows, other = (x.to(self.pieces[0].entries.dtype) for x in (rows, other))
        for piece, count, *own in zip(self.pieces, counts, rows, other, strict=True):
            if count:
                long, short = (x[:count] for x in own)
                yield MatrixFactors(piece, long, short, self)


class MatrixFactors(NamedTuple):
    """The low-rank factors selected for one matrix.

    Attributes
    ----------
    piece : Piece
        The matrix and its offset.
    long : Tensor
        The rounded factor rows for the longer side.
    short : Tensor
        The least-squares factor rows for the shorter side, not yet rounded.
    source : MatrixBatch
        The batch that contains the matrix.
    """

    piece: Piece
    long: Tensor
    short: Tensor
    source: MatrixBatch


class WideMatrix(MatrixBatch):
    """A large matrix, sent as a few components plus a residual.

    Attributes
    ----------
    residual_sample : ndarray
        Sampled entries of the residual of all components computed so far.
    """

    sends_residual: ClassVar[bool] = True
    _surplus: ClassVar[float] = 1.7
    _krylov_iterations: ClassVar[int] = 3

    def _decompose(self) -> None:
        """Compute the components within the basis, and the cost of the residual."""
        self._max_rank = min(self._max_rank, self._short // _WIDE_RANK_DIVISOR)
        super()._decompose()
        i, j = self._sampled
        found = (self._basis[0, i] * self._projected[0, :, j].T).sum(dim=1)
        rest = self._samples[0] - found.to("cpu", torch.float64).numpy()
        self.residual_sample = rest
        energy = float(np.square(rest).mean())
        inside = float(torch.linalg.vector_norm(self._projected)) ** 2
        self._total = self._short * self._long * energy + inside
        # The first half of the components is accurate by now. The estimates for the
        # others must not exceed the remaining energy, or else more components would
        # seem to leave no residual.
        known = min(self._projected.shape[1] // 2, self._max_rank)
        squares, guessed = self._squares[0], self._estimated_squares[0]
        guessed[:known] = squares[:known]
        others, left = guessed[known:], max(self._total - squares[:known].sum(), 0.0)
        if others.sum() > left:
            others *= left / others.sum()
        rest = rest / math.sqrt(energy) if energy else np.ones_like(rest)
        sizes = np.exp2(_LOG_RMS_GRID)[:, None]
        self._residual_bits, errors = estimate_entrywise_cost(
            sizes * rest, RESIDUAL_THRESHOLD
        )
        self._residual_errors = errors / np.exp2(2.0 * _LOG_RMS_GRID)

    def _select_ranks(self, squares: Floats, step: float) -> NDArray[np.int64]:
        """Return the rank that minimizes the combined cost of factors and residual."""
        squares = squares[0] / step**2
        counts = np.arange(1, len(squares) + 1)
        own_bits = self._component_bits(squares).cumsum() + _HEADER_BITS
        rest_bits, errors = self._residual_cost(squares.cumsum(), step)
        errors += _ERROR_AFTER_REFIT * counts * (self._short + self._long) / 12.0
        costs = errors + _ERROR_PER_BIT * (own_bits + rest_bits)
        entry_bits, entry_errors = self._costs_of_entries(step)
        by_entries = (
            self._short * self._long * (entry_errors + _ERROR_PER_BIT * entry_bits)
        )
        found: NDArray[np.int64] = (costs.argmin() + 1) * (costs.min() < by_entries)
        return found

    def _residual_cost(self, sent: Floats, step: float) -> tuple[Floats, Floats]:
        """Estimate the residual's bits and squared error, given the energy sent."""
        entries = self._short * self._long
        left = (self._total / step**2 - sent).clip(sys.float_info.min)
        sizes = np.log2(left / entries) / 2.0
        bits: Floats = entries * np.interp(sizes, _LOG_RMS_GRID, self._residual_bits)
        return bits, left * np.interp(sizes, _LOG_RMS_GRID, self._residual_errors)

    def _bits_by_components(self, squares: Floats, step: float) -> float:
        """Estimate the bits of the factors plus those of the residual entries."""
        rest_bits, _ = self._residual_cost(squares.sum(keepdims=True), step)
        return super()._bits_by_components(squares, step) + float(rest_bits[0])

    def _extend_basis(self, count: int) -> None:
        """Extend the basis by random columns, and by one Krylov iteration on them."""
        half = count // 2
        self._krylov_step(_sketch_rows(self._wide, count - half))
        self._krylov_step(self._projected[:, self._projected.shape[1] - half :])

    def residual_chunks(self, long: Tensor, short: Tensor) -> Iterator[Tensor]:
        """Yield the residual of the quantized factors as flat chunks.

        The chunks share one buffer, so each is valid only until the next is requested.
        """
        norms = torch.linalg.vector_norm(long, dim=1, keepdim=True)
        long = long / norms.clamp_min_(1.0)
        ((_, matrix),) = self.pieces
        m, n = matrix.shape
        left, right = (
            x.to(self._wide) for x in ((long, short) if m > n else (short, long))
        )
        height = max(_RESIDUAL_CHUNK // n, 1)
        # Reuse one buffer, since separate buffers would fragment the heap.
        room = self._wide.new_empty(height, n)
        for top in range(0, m, height):
            part = matrix[top : top + height]
            rest = torch.mm(left.T[top : top + height], right, out=room[: len(part)])
            yield torch.sub(part, rest, out=rest).view(-1).to(part.dtype)


def batch_matrices(pieces: Sequence[Piece]) -> list[MatrixBatch]:
    """Compute the initial components of all matrices, batching small ones by shape."""
    alike = dict[tuple[int, ...], list[Piece]]()
    for piece in pieces:
        short, long = sorted(piece.entries.shape)
        key = short, long, piece.begin if short * long > MAX_BATCHED_ENTRIES else -1
        alike.setdefault(key, []).append(piece)
    return [
        (WideMatrix if short > _WIDE else MatrixBatch)(same)
        for (short, *_), same in alike.items()
    ]


@lru_cache(maxsize=8)
def _initial_basis(rows: int, columns: int) -> Tensor:
    """Return orthonormal columns of random signs with disjoint supports."""
    signs = torch.zeros(rows, columns, dtype=torch.float64)
    places = torch.arange(rows)
    signs[places, places % columns] = Rng(0).bits32(rows).sign().to(signs)
    norms: Tensor = torch.linalg.vector_norm(signs, dim=0)
    return signs / norms


@lru_cache(maxsize=32)
def _normal_quantiles(m: int, n: int) -> Floats:
    """Return normal quantiles that model the two singular vectors of a component.

    Each vector has unit norm, and gets a share of the quantiles proportional to its
    length.
    """
    sides = list[Floats]()
    for side in (m, n):
        count = math.ceil(_NUM_QUANTILES * side / (m + n))
        shares = (torch.arange(count, dtype=torch.float64) + 0.5) / count
        sides.append(torch.special.ndtri(shares).numpy() / math.sqrt(side))
    return np.concatenate(sides)


def _sketch_rows(x: Tensor, count: int) -> Tensor:
    """Sketch the rows of each matrix into ``count`` sums with random signs."""
    short = x.shape[1]
    signs = Rng(count).bits32(short).sign().to(x)[:, None]
    sums = x[:, :count] * signs[:count]
    for begin in range(count, short, count):
        part = x[:, begin : begin + count]
        sums[:, : part.shape[1]].addcmul_(part, signs[begin : begin + count])
    return sums


def max_useful_rank(m: int, n: int) -> int:
    """Return the largest rank whose factors are smaller than an m x n matrix."""
    return min(m, n, (m * n - 1) // (m + n)) if m * n else 0


def estimate_entrywise_cost(
    samples: Floats, near: float = 0.5
) -> tuple[Floats, Floats]:
    """Estimate the bits and squared error per entry of quantizing each array.

    Parameters
    ----------
    samples : ndarray
        Sampled entries in units of the step, of shape (arrays, entries).
    near : float
        Minimum magnitude, in steps, of an entry that is sent.
    """
    number, size = samples.shape
    if not size:
        return np.zeros(number), np.zeros(number)
    levels = np.rint(samples)
    if near > 0.5:
        levels[np.abs(samples) < near] = 0.0
    # Avoid a dot product, for which NumPy may start threads.
    errors = np.square(samples - levels).sum(axis=1) / size
    return estimate_level_entropy(levels), errors


def estimate_level_entropy(sampled_levels: Floats) -> Floats:
    """Estimate the entropy per entry of each array from a row of sampled levels."""
    number, size = sampled_levels.shape
    levels = sampled_levels.astype(np.int64)  # float32 cannot count beyond 2^24
    levels -= levels.min()
    width = int(levels.max()) + 1
    if number > 1:
        levels += width * np.arange(number)[:, None]
    if width < size:
        counts = np.bincount(levels.ravel(), minlength=number * width)
        repeated = (
            _n_log_n_table(size.bit_length())[counts].reshape(number, width).sum(axis=1)
        )
    else:  # most levels are distinct
        found, counts = np.unique(levels, return_counts=True)
        saved = _n_log_n_table(size.bit_length())[counts]
        repeated = np.bincount(found // width, saved, number)
    bits: Floats = math.log2(size) - repeated / size
    return bits


@lru_cache(maxsize=32)
def _n_log_n_table(digits: int) -> Floats:
    """Return a table of ``n log2(n)`` for all counts n below ``2^digits``."""
    counts = np.arange(1 << digits)
    found: Floats = counts * np.log2(counts.clip(1))
    return found


def sample_of(flat: Tensor) -> Floats:
    """Return a representative sample of a vector as a NumPy array."""
    found: Floats = sample_vector(flat, _SAMPLE).cpu().numpy()
    return found
