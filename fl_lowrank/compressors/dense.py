"""Compressors that send every entry: `Identity` losslessly, `F16` as float16.

Wire cost: 8, 16, 32 or 64 bits per entry for `Identity`, depending on the input's
dtype, and 16 bits for `F16`, plus about 12 bytes of framing.
"""

import math
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ..numerics.entries import largest_magnitude
from ..rng import Rng
from ..types import (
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
from .common import (
    build_payload,
    cast_and_reshape,
    invalid_payload_error,
    require_valid,
    scale_by_power_of_two,
)

DENSE = Kind(0, "dense", ("values",), (Coding.RAW,), inner=("values",))
HALF = Kind(1, "half", ("values", "exponent"), (Coding.RAW, Coding.VARINTS))

#: If |power| is below this, 2^power times any finite float16 is a normal float32.
_EXACT_POWER = 100


def dense_payload(x: Tensor) -> Payload:
    """Wrap a tensor of any dtype, including integers, in an uncompressed payload."""
    return build_payload(DENSE, x, values=x.reshape(-1))


@dataclass(frozen=True)
class Identity(Compressor):
    """Send the tensor uncompressed. Supports integer and boolean tensors too.

    Guarantee: ``Exact()``. Wire cost: the size of the tensor.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([3.0, -1.0, 0.5, 2.0])
    >>> received(Identity(), x)
    tensor([ 3.0000, -1.0000,  0.5000,  2.0000])
    """

    name: ClassVar[str] = "identity"
    kind: ClassVar[Kind] = DENSE
    norm_nonincreasing: ClassVar[bool] = True
    composable: ClassVar[bool] = True
    orthogonal: ClassVar[bool] = True
    elementwise: ClassVar[bool] = True

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return ``Exact()``: the encoding is lossless."""
        del shape
        return Exact()

    def inner_shapes(self, shape: Shape) -> tuple[Shape, ...]:
        """Return the shape of the flattened tensor."""
        return ((math.prod(shape),),)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Wrap the tensor in a dense payload."""
        del rng
        if x.is_floating_point():
            check_input(self.name, x)
        return dense_payload(x.detach()), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Reshape the values to the payload's shape."""
        values = payload.tensor("values")
        require_valid(
            values.numel() == payload.numel, payload, f"{values.numel()} values"
        )
        return cast_and_reshape(payload, values)


@dataclass(frozen=True)
class F16(Compressor):
    """Round every entry to float16 after scaling by one power of two.

    The scale maps the largest magnitude into [2^14, 2^15), so nothing overflows, and
    entries as small as 2^-28 of the largest keep 11 significant bits.

    Guarantee: ``Contractive(delta)`` with ``1 - delta = 2^-22 + d 2^-78``. The two
    terms are the squared rounding errors (half a unit in the last place) of normal and
    of subnormal entries. Wire cost: 16 bits per entry.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> received(F16(), torch.tensor([0.1])).item()
    0.0999755859375
    """

    name: ClassVar[str] = "f16"
    kind: ClassVar[Kind] = HALF
    elementwise: ClassVar[bool] = True

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the bound for rounding to 11 significant bits."""
        return Contractive(1.0 - 2.0**-22 - math.prod(shape) * 2.0**-78)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Scale by a power of two and round."""
        del rng
        work = check_input(self.name, x).reshape(-1).to(torch.float64)
        peak = float(largest_magnitude(work))
        exponent = math.frexp(peak)[1] - 15 if peak > 0.0 else 0
        half = scale_by_power_of_two(work, -exponent).to(torch.float16)
        payload = build_payload(HALF, x, values=half, exponent=torch.tensor([exponent]))
        return payload, state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Undo the power-of-two scaling."""
        values, exponent = payload.tensor("values"), payload.tensor("exponent")
        if values.dtype != torch.float16 or values.numel() != payload.numel:
            raise invalid_payload_error(
                payload, f"{values.numel()} values of {values.dtype}"
            )
        if exponent.numel() != 1:
            raise invalid_payload_error(payload, f"{exponent.numel()} exponents")
        power = int(exponent)
        if not -1100 < power < 1024:
            raise invalid_payload_error(payload, f"exponent {power}")
        if payload.dtype == torch.float32 and abs(power) < _EXACT_POWER:
            return scale_by_power_of_two(values.to(torch.float32), power).reshape(
                payload.shape
            )
        return cast_and_reshape(
            payload, scale_by_power_of_two(values.to(torch.float64), power)
        )
