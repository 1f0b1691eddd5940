"""Leading components of matrices, as far as they are worth sending.

To find components costs their number times the entries, and the number worth sending
grows with the matrix. So only the largest ones of a wide matrix are looked for, and
what they leave is sent by entries. Small matrices of one shape are looked at together,
since to ask for so small products takes longer than to compute them.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import ClassVar, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ...numerics.entries import sampled
from ...numerics.linalg import orthonormal
from ...numerics.products import product_dtype
from ...rng import Rng
from ...sampling import spread

Floats = NDArray[np.float64]

#: Squared error that a bit is worth, in squared steps.
_PRICE = 0.15
#: An entropy-coded number of variance v, in squared steps, takes about
#: ``log2(1 + 12 v) / 2`` bits: a vector of n numbers and squared norm s takes
#: ``n log(1 + 12 s / n) / log(4)``.
_SPREAD = 12.0
_HEAD_BITS = 48.0  # for place, shape and rank of a matrix
#: Random signs that a basis begins with, and how often as many columns are added: by
#: less, components of real updates are missed or poor; more finds hardly better ones.
_BLOCK, _WIDENED = 16, 2
#: More components are looked for than are sent, since the last ones are far from right.
_LEAST_SURPLUS, _OVERSAMPLING = 1.15, 8
_FOUND = 0.75  # of the square of a component among many alike
_POINTS = 80  # of a normal distribution that stand for the numbers of a component
#: Rounded factors may be parallel: keeps their system of equations solvable.
_RIDGE = 1e-4
_SAMPLE = 1 << 11  # entries from which the cost of all is estimated
#: Steps that entries of a rest reach: few do, whose places cost more than they save.
REST_NEAR = 0.9
#: Of the error of rounded factors: their least squares repair the rest.
_UNREPAIRED = 0.5
_WIDE = 1 << 10  # the shorter side of a wide matrix is longer
_SHARE = 10  # of its components are looked for: one in so many
_TOGETHER = 1 << 20  # entries from which components are taken away at a time
ALONE = 1 << 18  # entries of tensors that are not copied to stand with others
#: Logarithms of root mean squares, in steps, at which the cost of a rest is estimated.
_SIZES = np.arange(-6.0, 12.5, 0.5)


class Piece(NamedTuple):
    """A part of a vector: a matrix of two dimensions, or entries of one."""

    begin: int
    entries: Tensor

    @property
    def end(self) -> int:
        """Where the next piece stands."""
        return self.begin + self.entries.numel()


class Choice(NamedTuple):
    """Components of matrices to send at a step.

    Attributes
    ----------
    squares : ndarray
        Of the components, guessed ones if more of them are needed than are known.
    counts : ndarray
        How many to send of each matrix.
    is_known : bool
        Whether as many are known.
    """

    squares: Floats
    counts: NDArray[np.int64]
    is_known: bool


class Matrices:
    """Matrices of one shape, and their components as far as they were looked for.

    Attributes
    ----------
    pieces : sequence of Piece
        Where they stand in their vector, and they.
    leaves_rest : bool
        Whether entries are sent of what their components leave.

    Parameters
    ----------
    pieces : sequence of Piece
        At least one. Sides may change places, and at least one component has fewer
        numbers than the matrix.
    """

    leaves_rest: ClassVar[bool] = False
    _surplus: ClassVar[float] = 1.5
    _widened: ClassVar[int] = _WIDENED

    def __init__(self, pieces: Sequence[Piece]) -> None:
        self.pieces = pieces
        # With their longer sides as rows; one matrix is not copied.
        lying = [x.T if len(x) > x.shape[1] else x for _, x in pieces]
        found = torch.stack(lying) if len(lying) > 1 else lying[0][None]
        self._wide = found.to(product_dtype(found))
        _, self._short, self._long = found.shape
        self._most = most_components(self._short, self._long)
        norms = torch.linalg.vector_norm(found, dim=(1, 2))
        self._energies = norms.to("cpu", torch.float64).square().numpy()
        sampled = np.divmod(spread(self._short * self._long, _SAMPLE), self._long)
        i, j = self._sampled = [torch.from_numpy(x) for x in sampled]
        self._samples = found[:, i, j].to("cpu", torch.float64).numpy()
        self._costs = dict[float, tuple[Floats, Floats]]()
        self._choices = dict[float, Choice]()  # by the components of now
        # Small matrices as in release 0.3, whose trainings go on by the same steps.
        self._normal: Floats | None = None
        if self._short > (1 + _WIDENED) * _BLOCK:
            self._normal = _points(self._short, self._long)
            signs = _signs(self._short, _BLOCK).to(self._wide)
            self._basis = signs.expand(len(pieces), -1, -1)
            self._inside = self._basis.mT @ self._wide
            for _ in range(self._widened):
                self._widen(self._inside[:, -_BLOCK:])
        else:
            self._inside = self._wide
        self._decompose()

    def _widen(self, start: Tensor) -> None:
        """Widen the basis in which components are looked for.

        What a matrix makes of some rows leads on to its largest components.
        """
        # Of all together: what is found may lie in the span of the basis.
        led = (start @ self._wide.mT).mT  # faster than to transpose first
        found = orthonormal(torch.cat([self._basis, led], dim=2))
        found = found[:, :, -start.shape[1] :]
        self._basis = torch.cat([self._basis, found], dim=2)
        self._inside = torch.cat([self._inside, found.mT @ self._wide], dim=1)

    def _decompose(self) -> None:
        """Find the components in the basis, and estimate the squares of all others.

        Those of a large matrix are nearly right. What is missed does not depend on a
        draw, so that a training that is resumed goes on as it would have.

        The basis begins with random signs. A component stands for as many as it has in
        common with them (Lanczos quadrature: G. Golub, J. Welsch, "Calculation of Gauss
        Quadrature Rules", Math. Comp. 1969).
        """
        squares, vectors = torch.linalg.eigh(self._inside @ self._inside.mT)
        self._vectors = vectors.flip(2)
        self._choices.clear()
        shares = self._vectors[:, :_BLOCK].square().sum(dim=1)
        both = torch.stack([squares.flip(1).clamp_min_(0.0), shares])
        found, counts = both.to("cpu", torch.float64).numpy()
        self._squares = self._guessed = found[:, : self._most]
        if found.shape[1] < self._short:
            counts *= self._short / _BLOCK
            are_many = counts >= 2.0
            counts[~are_many] = 1.0  # that was found itself
            middles = np.log(np.cumsum(counts, axis=1) - counts / 2.0)
            known = np.where(are_many, _FOUND, 1.0) * found
            known = np.minimum.accumulate(known, axis=1)
            logs = np.log(known.clip(sys.float_info.min))
            ranks = np.log(np.arange(0.5, self._most))
            guessed = [np.interp(ranks, *x) for x in zip(middles, logs, strict=True)]
            self._guessed = np.exp(guessed)

    def find(self, step: float) -> bool:
        """Look for more components, if a message of this step needs them."""
        choice = self._choice(step)
        if choice.is_known:
            return False
        count = int(choice.counts.max())
        columns = math.ceil(self._surplus * count) + _OVERSAMPLING
        if columns < self._short:
            self._look_for(columns - self._inside.shape[1])
        else:
            self._inside = self._wide  # the whole space
        self._decompose()
        return True

    def _look_for(self, count: int) -> None:
        """Widen the basis by so many columns."""
        self._widen(_mixed(self._wide, count))

    def bits(self, step: float) -> tuple[float, float]:
        """Estimate the bits of the matrices that are sent by components, and of others.

        Components that are not known yet are guessed.
        """
        squares, counts, _ = self._choice(step)
        by_components = sum(
            self._bits_by_components(own[:count] / step**2, step)
            for own, count in zip(squares, counts, strict=True)
            if count
        )
        bits, _ = self._costs_of_entries(step)
        by_entries = self._short * self._long * float(bits[counts == 0].sum())
        return by_components, by_entries

    def _bits_by_components(self, squares: Floats, step: float) -> float:
        """Estimate the bits of a matrix by components of these squares, in steps."""
        del step
        if self._normal is None:
            return float(self._bits_of(squares).sum()) + _HEAD_BITS
        # Their numbers share one code.
        numbers = np.sqrt(squares)[:, None] * self._normal
        bits = bits_of_levels(np.rint(numbers, out=numbers).reshape(1, -1))
        return len(squares) * (self._short + self._long) * float(bits[0])

    def _choice(self, step: float) -> Choice:
        """Choose how many components to send of each, by what is known of them."""
        if step not in self._choices:
            squares = self._guessed
            counts = self._chosen(squares, step)
            # The last ones that are known are poor.
            needed = _LEAST_SURPLUS * int(counts.max()) + _OVERSAMPLING
            is_known = self._inside.shape[1] >= min(needed, self._short)
            if is_known and squares is not self._squares:
                squares = self._squares
                counts = self._chosen(squares, step)
            self._choices[step] = Choice(squares, counts, is_known)
        return self._choices[step]

    def _chosen(self, squares: Floats, step: float) -> NDArray[np.int64]:
        """Choose how many components to send of each, if they have these squares.

        None where entries are the cheaper way to send a matrix.
        """
        squares = squares / step**2
        bits = self._bits_of(squares)
        are_sent = squares > _PRICE * bits
        counts = are_sent.sum(axis=1)
        own_bits = (bits * are_sent).sum(axis=1) + _HEAD_BITS
        errors = self._energies / step**2 - (squares * are_sent).sum(axis=1)
        errors += counts * (self._short + self._long) / 12.0
        entry_bits, entry_errors = self._costs_of_entries(step)
        by_entries = self._short * self._long * (entry_errors + _PRICE * entry_bits)
        found: NDArray[np.int64] = counts * (errors + _PRICE * own_bits < by_entries)
        return found

    def _bits_of(self, squares: Floats) -> Floats:
        """Estimate the bits of each component, from its square in squared steps."""
        sides = np.array([self._short, self._long]).reshape(-1, *[1] * squares.ndim)
        bits = sides / math.log(4.0) * np.log1p(_SPREAD * squares / sides)
        total: Floats = bits.sum(axis=0)
        return total

    def bits_of_entries(self, step: float) -> float:
        """Estimate the bits of all entries."""
        return self._short * self._long * float(self._costs_of_entries(step)[0].sum())

    def _costs_of_entries(self, step: float) -> tuple[Floats, Floats]:
        """Estimate bits and squared error of an entry; those of a step are kept."""
        if step not in self._costs:
            self._costs[step] = costs_of_entries(self._samples / step)
        return self._costs[step]

    def factors(self, step: float) -> Iterator[Sent]:
        """Give the matrices that are sent by components, not by entries."""
        while self.find(step):
            pass
        counts = self._choice(step).counts
        most = int(counts.max())
        if not most:
            return
        rows = (self._vectors[:, :, :most].mT @ self._inside).div_(step).round_()
        if counts.min() < most:
            are_sent = np.arange(most) < counts[:, None]
            rows *= torch.from_numpy(are_sent).to(rows)[:, :, None]
        # Their least squares repair a part of what rounding has done to the rows.
        norms = torch.linalg.vector_norm(rows, dim=2, keepdim=True)
        unit = rows / norms.clamp_min_(1.0)
        gram = unit @ unit.mT
        gram.diagonal(dim1=1, dim2=2).add_(_RIDGE)
        # The ridge makes rows that are orthogonal too short by this factor.
        inverse = torch.cholesky_inverse(torch.linalg.cholesky(gram))
        other = inverse.mul_((1.0 + _RIDGE) / step) @ (unit @ self._wide.mT)
        rows, other = (x.to(self.pieces[0].entries.dtype) for x in (rows, other))
        for piece, count, *own in zip(self.pieces, counts, rows, other, strict=True):
            if count:
                long, short = (x[:count] for x in own)
                yield Sent(piece, long, short, self)


class Sent(NamedTuple):
    """A matrix that is sent by its components.

    Attributes
    ----------
    piece : Piece
        Where it stands, and the matrix.
    long : Tensor
        Rounded rows for the longer side.
    short : Tensor
        What fits to them for the other side.
    source : Matrices
        Those of which it is one.
    """

    piece: Piece
    long: Tensor
    short: Tensor
    source: Matrices


class WideMatrix(Matrices):
    """A matrix of which few components are looked for, and entries sent of the rest."""

    leaves_rest: ClassVar[bool] = True
    _surplus: ClassVar[float] = 1.7
    _widened: ClassVar[int] = 3

    def _decompose(self) -> None:
        """Find the components in the basis, and what entries of the rest would cost."""
        self._most = min(self._most, self._short // _SHARE)
        super()._decompose()
        i, j = self._sampled
        found = (self._basis[0, i] * self._inside[0, :, j].T).sum(dim=1)
        rest = self._samples[0] - found.to("cpu", torch.float64).numpy()
        energy = float(np.square(rest).mean())
        inside = float(torch.linalg.vector_norm(self._inside)) ** 2
        self._total = self._short * self._long * energy + inside
        # The first half is right by now. What is guessed of the others must not exceed
        # what is left: else more components would seem to leave no rest.
        known = min(self._inside.shape[1] // 2, self._most)
        squares, guessed = self._squares[0], self._guessed[0]
        guessed[:known] = squares[:known]
        others, left = guessed[known:], self._total - squares[:known].sum()
        if others.sum() > left:
            others *= max(left, 0.0) / others.sum()
        rest = rest / math.sqrt(energy) if energy else np.ones_like(rest)
        sizes = np.exp2(_SIZES)[:, None]
        self._rest_bits, errors = costs_of_entries(sizes * rest, REST_NEAR)
        self._rest_errors = errors / np.exp2(2.0 * _SIZES)

    def _chosen(self, squares: Floats, step: float) -> NDArray[np.int64]:
        """Choose the number of components that costs least together with the rest."""
        squares = squares[0] / step**2
        counts = np.arange(1, len(squares) + 1)
        own_bits = self._bits_of(squares).cumsum() + _HEAD_BITS
        rest_bits, errors = self._cost_of_rest(squares.cumsum(), step)
        errors += _UNREPAIRED * counts * (self._short + self._long) / 12.0
        costs = errors + _PRICE * (own_bits + rest_bits)
        entry_bits, entry_errors = self._costs_of_entries(step)
        by_entries = self._short * self._long * (entry_errors + _PRICE * entry_bits)
        found: NDArray[np.int64] = (costs.argmin() + 1) * (costs.min() < by_entries)
        return found

    def _cost_of_rest(self, sent: Floats, step: float) -> tuple[Floats, Floats]:
        """Estimate bits and squared error of what is left beside such squared norms."""
        entries = self._short * self._long
        left = (self._total / step**2 - sent).clip(sys.float_info.min)
        sizes = np.log2(left / entries) / 2.0
        bits: Floats = entries * np.interp(sizes, _SIZES, self._rest_bits)
        return bits, left * np.interp(sizes, _SIZES, self._rest_errors)

    def _bits_by_components(self, squares: Floats, step: float) -> float:
        """Add the bits of entries of the rest."""
        rest_bits, _ = self._cost_of_rest(squares.sum(keepdims=True), step)
        return super()._bits_by_components(squares, step) + float(rest_bits[0])

    def _look_for(self, count: int) -> None:
        """Widen the basis by columns, and by what the matrix makes of them."""
        half = count // 2
        self._widen(_mixed(self._wide, count - half))
        self._widen(self._inside[:, self._inside.shape[1] - half :])

    def rest(self, long: Tensor, short: Tensor) -> Iterator[Tensor]:
        """Give what rounded rows leave of the matrix, flattened, in pieces.

        Each is valid until the next one is asked for.
        """
        norms = torch.linalg.vector_norm(long, dim=1, keepdim=True)
        long = long / norms.clamp_min_(1.0)
        ((_, matrix),) = self.pieces
        m, n = matrix.shape
        left, right = (
            x.to(self._wide) for x in ((long, short) if m > n else (short, long))
        )
        height = max(_TOGETHER // n, 1)
        # One room for all: what is kept of each would lie between rooms of their own.
        room = self._wide.new_empty(height, n)
        for top in range(0, m, height):
            part = matrix[top : top + height]
            rest = torch.mm(left.T[top : top + height], right, out=room[: len(part)])
            yield torch.sub(part, rest, out=rest).view(-1).to(part.dtype)


def matrices_of(pieces: Sequence[Piece]) -> list[Matrices]:
    """Look for the components of matrices, small ones by their shape."""
    alike = dict[tuple[int, ...], list[Piece]]()
    for piece in pieces:
        short, long = sorted(piece.entries.shape)
        key = short, long, piece.begin if short * long > ALONE else -1
        alike.setdefault(key, []).append(piece)
    return [
        (WideMatrix if short > _WIDE else Matrices)(same)
        for (short, *_), same in alike.items()
    ]


@lru_cache(maxsize=8)
def _signs(rows: int, columns: int) -> Tensor:
    """Give orthonormal columns, of random signs at places that no others have."""
    signs = torch.zeros(rows, columns, dtype=torch.float64)
    places = torch.arange(rows)
    signs[places, places % columns] = Rng(0).bits32(rows).sign().to(signs)
    norms: Tensor = torch.linalg.vector_norm(signs, dim=0)
    return signs / norms


@lru_cache(maxsize=32)
def _points(m: int, n: int) -> Floats:
    """Give points of the normal distribution for both sides of a component.

    Each side has the norm of 1, and points by its length.
    """
    sides = list[Floats]()
    for side in (m, n):
        count = math.ceil(_POINTS * side / (m + n))
        shares = (torch.arange(count, dtype=torch.float64) + 0.5) / count
        sides.append(torch.special.ndtri(shares).numpy() / math.sqrt(side))
    return np.concatenate(sides)


def _mixed(x: Tensor, count: int) -> Tensor:
    """Add up the rows of each matrix by random signs, to so many sums."""
    short = x.shape[1]
    signs = Rng(count).bits32(short).sign().to(x)[:, None]
    sums = x[:, :count] * signs[:count]
    for begin in range(count, short, count):
        part = x[:, begin : begin + count]
        sums[:, : part.shape[1]].addcmul_(part, signs[begin : begin + count])
    return sums


def most_components(m: int, n: int) -> int:
    """Components that an m x n matrix can have with fewer numbers than entries."""
    return min(m, n, (m * n - 1) // (m + n)) if m * n else 0


def costs_of_entries(samples: Floats, near: float = 0.5) -> tuple[Floats, Floats]:
    """Estimate bits and squared error of an entry of each array.

    Parameters
    ----------
    samples : ndarray
        Some entries of each, in steps, (arrays, entries).
    near : float
        Steps that entries must reach to be sent.
    """
    number, size = samples.shape
    if not size:
        return np.zeros(number), np.zeros(number)
    levels = np.rint(samples)
    if near > 0.5:
        levels[np.abs(samples) < near] = 0.0
    # No product of vectors, for which NumPy may start threads.
    errors = np.square(samples - levels).mean(axis=1)
    return bits_of_levels(levels), errors


def bits_of_levels(sampled_levels: Floats) -> Floats:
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
            _repeated(size.bit_length())[counts].reshape(number, width).sum(axis=1)
        )
    else:  # mostly different ones
        found, counts = np.unique(levels, return_counts=True)
        saved = _repeated(size.bit_length())[counts]
        repeated = np.bincount(found // width, saved, number)
    bits: Floats = math.log2(size) - repeated / size
    return bits


@lru_cache(maxsize=32)
def _repeated(digits: int) -> Floats:
    """Give the bits that n numbers save by being equal, ``n log2(n)``, by binary n."""
    counts = np.arange(1 << digits)
    found: Floats = counts * np.log2(counts.clip(1))
    return found


def sample_of(flat: Tensor) -> Floats:
    """Give entries of a vector that stand for all of them."""
    found: Floats = sampled(flat, _SAMPLE).cpu().numpy()
    return found
