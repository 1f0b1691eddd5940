"""`Rotated`, which applies a random rotation before another compressor.

``C(x) = R^T inner(R x)``, where R is the randomized Hadamard transform of
`fl_lowrank.numerics.hadamard`. The rotation spreads outliers over all entries. This
helps quantizers that share one step among many entries, but harms sparsifiers.

References
----------
A. Suresh, F. Yu, S. Kumar, H. McMahan, "Distributed Mean Estimation with Limited
Communication", ICML 2017, arXiv 1611.00429: stochastic k-level quantisation after a
random Hadamard rotation.

Differences: two transforms over overlapping windows are used instead of padding to a
power of two.
"""

import math
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...errors import InputError
from ...numerics.entries import normalised
from ...numerics.hadamard import rotate, rotate_back
from ...rng import Rng
from ...types import (
    Coding,
    Compressor,
    Contractive,
    Exact,
    Guarantee,
    Kind,
    Payload,
    Shape,
    State,
    check_input,
)
from ..common import (
    build_payload,
    cast_and_reshape,
    draw_seed,
    read_seed,
    require_valid,
)

ROTATED = Kind(13, "rotated", ("seed", "inner"), (Coding.VARINTS, Coding.NESTED))

#: Generous bound on the relative squared error from rounding in float32.
ROUNDING_ERROR = 2.0**-40


@dataclass(frozen=True)
class Rotated(Compressor):
    """Apply a random rotation, compress with ``inner``, and rotate back.

    The inner compressor receives the flattened tensor in float32 (float64 for float64
    input). Its state is kept, but a warm start is of little use, since each message
    uses a different rotation.

    Guarantee: that of ``inner`` for the vector, because rotations preserve inner
    products and are drawn independently of the inner compressor. A lossless compressor
    becomes ``Contractive(1 - 2^-40)`` because of floating-point rounding.
    Wire cost: that of ``inner``, plus about 25 bytes.

    Parameters
    ----------
    inner : Compressor
        Compressor of the rotated vector.

    Examples
    --------
    >>> from fl_lowrank import TopK, received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Rotated(TopK(k=2)), x)
    tensor([ 2.5000, -0.7500,  0.7500,  2.5000])
    """

    name: ClassVar[str] = "rotated"
    example_specs: ClassVar[tuple[str, ...]] = (
        "rotated(inner=sparse_dithering(nu=0.1))",
    )
    kind: ClassVar[Kind] = ROTATED

    inner: Compressor

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the inner guarantee, allowing for rounding in the rotation."""
        found = self.inner.guarantee((math.prod(shape),))
        if isinstance(found, Exact):
            return Contractive(1.0 - ROUNDING_ERROR)
        return found

    def init(self, shape: Shape) -> State:
        """Return the initial state of the inner compressor."""
        return self.inner.init((math.prod(shape),))

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Rotate the tensor, and compress it with ``inner``."""
        work, peak = normalised(check_input(self.name, x).reshape(-1))
        norm = math.sqrt(float(work.square().sum(dtype=torch.float64)))
        if norm * peak * (1.0 + 1e-4) > torch.finfo(work.dtype).max:  # rounding
            msg = (
                f"{self.name}: entries up to {peak:.3g} may exceed {work.dtype} when "
                "rotated; scale the tensor down"
            )
            raise InputError(msg)
        seed = draw_seed(rng, "rotation")
        # An all-zero tensor has peak 0 and is unchanged.
        vector = rotate(work, Rng(seed)) * peak
        inner, state = self.inner.encode(vector, state, rng.child("rotated"))
        return build_payload(ROTATED, x, seed=torch.tensor([seed]), inner=inner), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Apply the inverse rotation to the decoded vector."""
        seed, vector = read_seed(payload), payload.tensor("inner")
        require_valid(
            vector.numel() == payload.numel and vector.is_floating_point(),
            payload,
            f"{vector.numel()} values of {vector.dtype}",
        )
        work, peak = normalised(vector)
        return cast_and_reshape(payload, rotate_back(work, Rng(seed)) * peak)
