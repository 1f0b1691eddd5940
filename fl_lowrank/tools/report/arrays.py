"""Conversion of arrays to the dense, real-valued tensors that a client would send."""

import math
from typing import Any, TypeGuard

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ...errors import InputError
from ...numerics.entries import view_as_real
from ...runtime.mps import move_off_mps
from ..limits import MAX_ENTRIES

type Array = Tensor | NDArray[Any]


def is_array(value: object) -> TypeGuard[Array]:
    """Return whether a value is a tensor or a numeric NumPy array."""
    if isinstance(value, np.ndarray):
        return value.dtype.kind in "biufc"
    return isinstance(value, Tensor)


def as_sent(name: str, array: Array) -> Tensor:
    """Convert an array to the tensor that a client would send.

    Complex values become pairs of real values, in a last dimension of size 2. Sparse
    and quantized tensors are converted to dense ones.

    Raises
    ------
    InputError
        If the array is sparse and too large to densify, or is on the meta device.
    """
    if isinstance(array, np.ndarray):
        native = array.astype(array.dtype.newbyteorder("="), order="C")
        try:
            array = torch.from_numpy(native)
        except TypeError as error:
            msg = (
                f"tensor {name!r}: expected a dtype that PyTorch supports, found "
                f"{error}"
            )
            raise InputError(msg) from None
    x = move_off_mps(array.detach())
    if x.is_meta:
        msg = f"tensor {name!r}: expected values, found only a shape on the meta device"
        raise InputError(msg)
    if x.layout != torch.strided:
        if math.prod(x.shape) > MAX_ENTRIES:
            msg = (
                f"tensor {name!r}: expected at most {MAX_ENTRIES:,} entries, found a "
                f"sparse tensor of shape {tuple(x.shape)}"
            )
            raise InputError(msg)
        x = x.to_dense()
    if x.is_quantized:
        x = x.dequantize()
    return view_as_real(x)


def is_mask(x: Tensor) -> bool:
    """Return whether a tensor's infinities indicate a mask rather than divergence.

    A tensor counts as a mask if all its infinities are negative, or if all its finite
    values are equal.
    """
    x = view_as_real(x)
    if x.isnan().any() or not x.isinf().any():
        return False
    others = x[x.isfinite()]
    return not x.isposinf().any() or bool((others == others[:1]).all())
