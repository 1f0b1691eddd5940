"""Randomized Hadamard transform: a fast random rotation of vectors of any length.

A Hadamard matrix of order n has entries +-1 and orthogonal rows. Constructions are
known for powers of two (Sylvester) and, among others, for ``q + 1`` with a prime q = 3
modulo 4 (Paley); Kronecker products multiply the orders. The window length n
(`window_length`) is a power of two times one of a few Paley orders, and exceeds 0.89 d
for d >= 64.

The rotation of d entries is ``y = H2 D2 H1 D1 x``, where D1 and D2 are random signs, H1
transforms the first n entries and H2 the last n, so no padding is needed. Two
transforms are used because one gives ``sum_j +-x_j``, whose distribution still reflects
a few dominant entries of x. The second transform sums a well-spread vector, so y is
nearly Gaussian for any x.

Bounds, over the random signs, for every x and d, with ``u = y sqrt(d) / |x|``
(A. Khintchine, 1923; S. Szarek, "On the best constants in the Khinchin inequality",
Studia Math. 1976, for p = 1; the expansion of the square for p = 4)::

    E |y|_1^2 >= (n / 2) |x|^2        E sum_i u_i^4 <= 3 d^2 / n

Proof, for ``|x| = 1``, with a^2 the energy of the first n entries and r = d - n: every
y_i is a sum of independent signs times coefficients, whose energy we call e_i. For the
first r entries, e_i = a^2 / n. For the others, e_i is the energy of H1 D1 x in the last
n entries divided by n, with mean ``(1 - a^2 r / n) / n``. Since
``E |y_i| >= E sqrt(e_i / 2)``, and ``sqrt(e_i n) >= e_i n`` because e_i n <= 1, ``E
|y|_1 sqrt(2 / n) >= a r / n + 1 - a^2 r / n >= 1``. For the fourth powers,
``E y_i^4 <= 3 E e_i^2 <= 3 E e_i / n``, and the e_i sum to 1 in expectation.

Decoders apply the inverse rotation, which must be bit-identical on every machine. Its
inputs are therefore rounded to a grid on which all partial sums are exact in float64,
so the result depends on neither the summation order nor the CPU.

References
----------
R. E. A. C. Paley, "On orthogonal matrices", J. Math. Phys. 1933.
N. Ailon, B. Chazelle, "The fast Johnson-Lindenstrauss transform", SIAM J. Comput. 2009
(random signs before a Hadamard transform).
"""

import math
from functools import lru_cache

import torch
from torch import Tensor

from ..rng import Rng
from .products import product_dtype

# The constants below determine the rotation for a seed, and so are part of the format.
#: Primes q = 3 modulo 4 whose Paley order q + 1 is no smaller order times a power of
#: two. Larger primes would cost more than the few entries that they add to the window.
_PRIMES = (11, 19, 43, 59, 67, 71, 83, 103, 107)
_ORDERS = (1, *(q + 1 for q in _PRIMES))
#: A smaller order is preferred if its window misses at most this fraction of x.
_MAX_UNCOVERED = 1 / 16
#: Sylvester factors of up to 2^4 are the fastest on a CPU: smaller ones are memory
#: bound, and larger ones compute bound.
_LOG_STEP = 4
_BLOCK = 1 << 20  # entries transformed at a time, sized for the last-level CPU cache
_SIGNIFICAND_BITS = 53  # significand bits of float64
_MAX_EXACT_INTEGER = 1 << 24  # float32 represents all integers up to this exactly
_CHUNK = 1 << 20  # entries whose signs are drawn at a time; a multiple of 32


def window_length(d: int) -> int:
    """Return the window length of one transform, in (d / 2, d]."""
    return math.prod(_window(d))


@lru_cache(maxsize=4096)
def _window(d: int) -> tuple[int, int]:
    """Return the Paley order and power of two of the window for d >= 1 entries."""
    fits = [(a, 1 << (d // a).bit_length() - 1) for a in _ORDERS if a <= d]
    good = (f for f in fits if math.prod(f) >= (1.0 - _MAX_UNCOVERED) * d)
    return next(good, max(fits, key=math.prod))


@lru_cache(maxsize=64)
def hadamard_matrix(order: int) -> Tensor:
    """Return an orthonormal float64 Hadamard matrix, entries ``+-1 / sqrt(order)``.

    Parameters
    ----------
    order : int
        A power of two, or ``q + 1`` for a prime q = 3 modulo 4.
    """
    if order & (order - 1) == 0:
        h = torch.ones(1, 1, dtype=torch.float64)
        for _ in range(order.bit_length() - 1):
            h = torch.kron(torch.tensor([[1.0, 1.0], [1.0, -1.0]], dtype=h.dtype), h)
        return h / math.sqrt(order)
    q = order - 1
    i = torch.arange(q)
    residue = torch.full((q,), -1.0, dtype=torch.float64)
    residue[i * i % q] = 1.0
    residue[0] = 0.0
    h = torch.eye(order, dtype=torch.float64)
    h[0, 1:] = 1.0
    h[1:, 0] = -1.0
    h[1:, 1:] += residue[(i - i[:, None]) % q]
    return h / math.sqrt(order)


@lru_cache(maxsize=64)
def _signs(order: int, device: torch.device, dtype: torch.dtype) -> Tensor:
    """Return an unnormalized Hadamard matrix; cached, since every block needs it."""
    return hadamard_matrix(order).sign().to(device, dtype)


def rotate(x: Tensor, rng: Rng, *, overwrite: bool = False) -> Tensor:
    """Apply the orthonormal random rotation ``y = H2 D2 H1 D1 x``.

    Parameters
    ----------
    x : Tensor
        Shape (d,), float32 or float64, on any device. The largest magnitude should be
        close to one.
    rng : Rng
        Source of the random signs. `rotate_back` needs the same one.
    overwrite : bool
        Whether x may be modified in place.
    """
    d = x.numel()
    y = x if overwrite else x.clone()
    if d > 0:
        n = window_length(d)
        _apply_random_signs(y, rng.child("first"))
        _transform(y[:n], _window(d), inverse=False)
        _apply_random_signs(y, rng.child("second"))
        _transform(y[d - n :], _window(d), inverse=False)
    return y


def rotate_back(y: Tensor, rng: Rng, *, overwrite: bool = False) -> Tensor:
    """Invert `rotate` up to rounding, with bit-identical results on every machine."""
    d = y.numel()
    x = y if overwrite else y.clone()
    if d > 0:
        n = window_length(d)
        _transform(x[d - n :], _window(d), inverse=True)
        _apply_random_signs(x, rng.child("second"))
        _transform(x[:n], _window(d), inverse=True)
        _apply_random_signs(x, rng.child("first"))
    return x


def _apply_random_signs(x: Tensor, rng: Rng) -> None:
    """Multiply by random signs, in place; one hash gives 32 signs."""
    shifts = torch.arange(0, 32, 8, dtype=torch.int32, device=x.device)
    table = _byte_signs().to(x)
    for begin in range(0, x.numel(), _CHUNK):
        part = x[begin : begin + _CHUNK]
        words = rng.bits32(-(-part.numel() // 32), x.device, start=begin // 32)
        octets = ((words[:, None] >> shifts) & 255).view(-1)
        part *= table.index_select(0, octets).view(-1)[: part.numel()]


@lru_cache(maxsize=1)
def _byte_signs() -> Tensor:
    """Return a (256, 8) float64 table that maps each byte to eight signs."""
    bits = (torch.arange(256)[:, None] >> torch.arange(8)) & 1
    return 1.0 - 2.0 * bits.to(torch.float64)


def _transform(x: Tensor, window: tuple[int, int], *, inverse: bool) -> None:
    """Multiply by the Kronecker product of the Hadamard matrices of a window, in place.

    A long vector is viewed as a matrix. Its columns are transformed first and then its
    rows, in batches that fit the CPU cache.
    """
    order, power = window
    log, n = power.bit_length() - 1, order * power
    size = _BLOCK if x.device.type == "cpu" else n
    log_row = min(log, n.bit_length() // 2) if n > size else log
    matrix = x.view(-1, 1 << log_row)
    outer = [f for f in (order, *_split_power_of_two(log - log_row)) if f > 1]
    if outer:
        for part in torch.split(matrix, max(size // len(matrix), 1), dim=1):
            part.copy_(_transform_segments(part, outer, part.numel(), inverse=inverse))
    if log_row:
        for part in torch.split(matrix, max(size >> log_row, 1)):
            inner = _split_power_of_two(log_row)
            part.copy_(_transform_segments(part, inner, 1 << log_row, inverse=inverse))


def _split_power_of_two(log: int) -> list[int]:
    """Split ``2^log`` into factors that are as equal as possible."""
    count = -(-log // _LOG_STEP)
    return [1 << (log + i) // count for i in range(count)]


def _transform_segments(
    x: Tensor, orders: list[int], length: int, *, inverse: bool
) -> Tensor:
    """Multiply segments of this length by a Kronecker product of Hadamard matrices.

    Only the inverse, which decoders use, must be bit-identical on every machine.
    """
    n = math.prod(orders)
    if not inverse:
        work = x.to(product_dtype(x), copy=True, memory_format=torch.contiguous_format)
        return _multiply_by_signs(work, orders, length, inverse=False).mul_(
            1.0 / math.sqrt(n)
        )
    low, high = map(float, torch.aminmax(x))
    is_double = x.dtype == torch.float64
    if (
        not is_double
        and low == -high
        and n <= _MAX_EXACT_INTEGER
        and (x.abs() == high).all()
    ):
        # All entries are +-high: sums of their signs are integers, exact in float32.
        signs = x.sign().to(product_dtype(x), memory_format=torch.contiguous_format)
        out = _multiply_by_signs(signs, orders, length, inverse=inverse).to(
            torch.float64
        )
        return out.mul_(high).mul_(1.0 / math.sqrt(n))
    rest = x.to(torch.float64, memory_format=torch.contiguous_format)
    _, exponent = math.frexp(max(high, -low))
    # Adding and subtracting this constant rounds to a grid on which sums of n terms are
    # exact.
    large = math.ldexp(1.5, exponent + (n - 1).bit_length())
    if not is_double:
        rest.add_(large).sub_(large)
        out = _multiply_by_signs(rest, orders, length, inverse=inverse)
    else:  # for float64, also transform the rounding remainder
        rounded = (rest + large).sub_(large)
        rest, large = (
            rest - rounded,
            math.ldexp(large, (n - 1).bit_length() - _SIGNIFICAND_BITS),
        )
        out = _multiply_by_signs(rounded, orders, length, inverse=inverse)
        rest.add_(large).sub_(large)
        out += _multiply_by_signs(rest, orders, length, inverse=inverse)
    return out.mul_(1.0 / math.sqrt(n))


def _multiply_by_signs(
    x: Tensor, orders: list[int], length: int, *, inverse: bool
) -> Tensor:
    """Multiply segments by a Kronecker product of sign matrices; overwrites x."""
    other, after = torch.empty_like(x), length // math.prod(orders)
    is_whole = after == 1
    for order in reversed(orders):
        h = _signs(order, x.device, x.dtype)
        if is_whole:
            # Move the last axis to the front, so that every matrix product is large.
            # After the last product, the axes are back in their original order.
            source = x.view(-1, length // order, order).mT
        else:
            source = x.view(-1, order, after)
            after *= order
        torch.matmul(h.T if inverse else h, source, out=other.view(source.shape))
        x, other = other, x
    return x
