"""Converts arrays to the tensors that a client would send: dense, of real numbers."""

from __future__ import annotations

import math
from typing import Any, TypeAlias, TypeGuard

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..errors import InputError
from ..mps import move_off_mps

Array: TypeAlias = Tensor | NDArray[Any]

#: Most entries of an array; a sparse one can announce any size.
MAX_ENTRIES = 1 << 28


def is_array(value: object) -> TypeGuard[Array]:
    """Whether a value is a tensor, or an array of numbers."""
    if isinstance(value, np.ndarray):
        return value.dtype.kind in "biufc"
    return isinstance(value, Tensor)


def as_sent(name: str, array: Array) -> Tensor:
    """Give an array as a client would send it.

    Complex numbers become pairs of real ones, in a last dimension of 2; sparse and
    quantized tensors become dense ones.

    Raises
    ------
    InputError
        If the array is sparse and too large for that, or has a shape and no numbers.
    """
    if isinstance(array, np.ndarray):
        native = array.astype(array.dtype.newbyteorder("="), order="C")
        try:
            array = torch.from_numpy(native)
        except TypeError as error:
            msg = f"tensor {name!r}: expected numbers that torch has, found {error}"
            raise InputError(msg) from None
    x = move_off_mps(array.detach())
    if x.is_meta:
        msg = f"tensor {name!r}: expected numbers, found a shape on the meta device"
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
    return torch.view_as_real(x.resolve_conj()) if x.is_complex() else x


def is_mask(x: Tensor) -> bool:
    """Whether infinite numbers are those of a mask, and not of a failed training.

    That is so if none of them is positive, or if there is at most one finite number.
    """
    if x.isnan().any() or not x.isinf().any():
        return False
    others = x[x.isfinite()]
    return not x.isposinf().any() or bool((others == others[:1]).all())
