"""`LowRankUnbiased`: unbiased low-rank compression by random projection.

The longer side of the m x n matrix G (see `matrix_shape`), here n, is sketched::

    C(G) = (G Om) Om^T,   Om = sqrt(n / r) D H[:, S],   (n, r)

with D random signs, H the orthonormal Hartley matrix ``cas(2 pi j k / n) / sqrt n`` and
S a random r-subset. The message holds ``G Om`` and the seed of D and S.

``P = r / n Om Om^T`` is a projection with ``E P = r / n I``, since a random subset of
an orthonormal basis is. So ``E C(G) = G`` and ``E|C(G)|^2 = (n / r)^2 tr G E[P] G^T =
n / r |G|^2``, with equality for every G.

References
----------
F. Woolfe, E. Liberty, V. Rokhlin, M. Tygert, "A fast randomized algorithm for the
approximation of matrices", Applied and Computational Harmonic Analysis 2008: signs,
Fourier transform, subset. R. N. Bracewell, "Discrete Hartley transform", JOSA 1983.

Differences: only real arithmetic is used. The first and second moments equal those of
an orthonormal basis from the QR factorization of a Gaussian matrix. However, the signs
and indices are generated from integers, so the encoder and decoder have the same Om up
to rounding on any device, and Om is applied in O(m n log n) without being formed.
"""

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from ...errors import DivergenceError
from ...numerics.entries import normalised
from ...rng import Rng
from ...types import (
    Coding,
    Exact,
    Guarantee,
    Kind,
    Payload,
    Shape,
    State,
    Unbiased,
    check_input,
)
from ..common import (
    build_payload,
    cast_and_reshape,
    cast_if_finite,
    draw_seed,
    read_seed,
    require_valid,
)
from ..dense import dense_payload
from .matrix_shape import as_matrix, matrix_shape
from .ranks import Ranked

PROJECTED = Kind(
    18, "projected", ("seed", "sketch"), (Coding.VARINTS, Coding.RAW), inner=("sketch",)
)


def hartley(x: Tensor) -> Tensor:
    """Apply the orthonormal Hartley transform, its own inverse, to each row."""
    spectrum: Tensor = torch.fft.fft(x, norm="ortho")
    return spectrum.real - spectrum.imag


def reproducible_hartley(x: Tensor) -> Tensor:
    """Apply `hartley` with the same order of summation on every machine.

    PyTorch's FFT backend sums in a different order on each type of CPU. NumPy's uses a
    fixed order, so this function uses NumPy, in float64 on the CPU. Its sines come
    from the C library, so the last bit in float64 can still differ.
    """
    spectrum = np.fft.fft(x.to("cpu", torch.float64).numpy(), norm="ortho")
    return torch.from_numpy(spectrum.real - spectrum.imag).to(x)


def _draw_projection(seed: int, r: int, n: int, like: Tensor) -> tuple[Tensor, Tensor]:
    """Generate n random signs and r of n indices from the seed."""
    rng = Rng(seed)
    bits = rng.child("signs").bits32(n, like.device) & 1
    positions = rng.child("positions").subset(r, n, like.device)
    return (1 - 2 * bits).to(like.dtype), positions


@dataclass(frozen=True)
class LowRankUnbiased(Ranked):
    """Project the rows onto a random r-dimensional subspace, scaled to be unbiased.

    Guarantee: ``Unbiased(zeta)`` with ``zeta = max(m, n) / r`` exactly, for every
    input. This equals the bound of `RandK` with the same number of values, but every
    entry contributes to the result. With error feedback, use
    ``shrunk(lowrank_unbiased(...))``. Wire cost: ``r min(m, n)`` values in the input's
    dtype, plus 8 bytes for the seed; if that is at least ``m n`` values, the tensor is
    sent uncompressed. Time: O(m n log max(m, n)).

    ``shrunk(lowrank_unbiased(...))`` may decode to different last bits on different
    CPUs. As a downlink, it then makes the server send uncompressed models to those
    clients.

    Parameters
    ----------
    rank, ratio, floats
        Columns of the sketch, see `Ranked`; ``ratio`` gives ``zeta = 1 / ratio``, up
        to the rounding of r.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.eye(3)
    >>> int(torch.linalg.matrix_rank(received(LowRankUnbiased(rank=1), x)))
    1
    """

    name: ClassVar[str] = "lowrank_unbiased"
    example_specs: ClassVar[tuple[str, ...]] = (
        "lowrank_unbiased(rank=4)",
        "lowrank_unbiased(rank=16)",
    )
    kind: ClassVar[Kind] = PROJECTED

    @staticmethod
    def column_cost(shape: Shape) -> int:
        """Return the number of values in one column of the sketch."""
        return min(matrix_shape(shape))

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the second moment n / r derived in the module docstring."""
        rank = self.columns(shape)
        if not self.pays(shape, rank):
            return Exact()
        return Unbiased(max(matrix_shape(shape)) / rank)

    def inner_shapes(self, shape: Shape) -> tuple[Shape, ...]:
        """Return the shape of the flat sketch, or of the tensor if that is smaller."""
        rank = self.columns(shape)
        count = rank * self.column_cost(shape)
        return ((count,),) if self.pays(shape, rank) else ((math.prod(shape),),)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Apply the randomized Hartley transform, subsample the columns and rescale."""
        check_input(self.name, x)
        shape = tuple(x.shape)
        rank = self.columns(shape)
        if not self.pays(shape, rank):
            return dense_payload(x.detach()), state
        matrix, peak = normalised(as_matrix(x.detach()))
        wide = matrix if matrix.shape[0] <= matrix.shape[1] else matrix.T
        n = wide.shape[1]
        seed = draw_seed(rng, "projection")
        signs, positions = _draw_projection(seed, rank, n, wide)
        sketch = hartley(wide * signs)[:, positions] * math.sqrt(n / rank)
        self._check_overflow(x, sketch, peak)
        sketch = cast_if_finite(sketch * peak, x.dtype).reshape(-1)
        payload = build_payload(PROJECTED, x, seed=torch.tensor([seed]), sketch=sketch)
        return payload, state

    def _check_overflow(self, x: Tensor, sketch: Tensor, peak: float) -> None:
        """Raise `InputError` if decoding could overflow, as clipping would add bias.

        A row of Om has norm at most sqrt 2, and a chained compressor may double the
        sketch.
        """
        reach = 2.0 * math.sqrt(2.0) * float(sketch.norm(dim=1).max()) * peak
        if reach > torch.finfo(x.dtype).max:
            msg = (
                f"{self.name}: entries up to {peak:.3g} may decode to {reach:.3g}, "
                f"which would overflow {x.dtype}; scale the tensor down or use a "
                "wider dtype"
            )
            raise DivergenceError(msg)

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Scatter the columns into zeros and apply the inverse transform."""
        seed = read_seed(payload)
        values = payload.tensor("sketch")
        m, n = sorted(matrix_shape(payload.shape))
        rank = values.numel() // m if m else 0
        ok = values.numel() == rank * m and 0 < rank < n and values.is_floating_point()
        require_valid(ok, payload, f"a sketch of {values.numel()} values")
        sketch, peak = normalised(values.reshape(m, rank))
        signs, positions = _draw_projection(seed, rank, n, sketch)
        transformed = sketch.new_zeros(m, n)
        transformed[:, positions] = sketch
        wide = reproducible_hartley(transformed) * signs * math.sqrt(n / rank) * peak
        rows = matrix_shape(payload.shape)[0]
        return cast_and_reshape(payload, wide if rows == m else wide.T)
