"""The shapes in which tensors are viewed for matrix and tensor factorizations."""

import math

from torch import Tensor

from ...types import Shape


def matrix_shape(shape: Shape) -> tuple[int, int]:
    """Return the shape (m, n) of the matrix view in which a tensor is factorized.

    With two or more dimensions, the first gives the rows and all others the columns, so
    a convolution kernel (out, in, kh, kw) becomes out x (in kh kw), as in Vogels et
    al., "PowerSGD" (NeurIPS 2019, arXiv 1905.13727). A vector is reshaped to be as
    close to square as possible; a vector of prime length stays a single row.
    """
    count = math.prod(shape)
    if count == 0:
        return 0, 0
    if len(shape) >= 2:
        return shape[0], count // shape[0]
    rows = _squarest_divisor(count)
    return rows, count // rows


def as_matrix(x: Tensor) -> Tensor:
    """Reshape ``x`` to its `matrix_shape`."""
    return x.reshape(matrix_shape(tuple(x.shape)))


def choose_matrix_shape(shape: Shape) -> tuple[int, int]:
    """Return the matrix view that separates a kernel's outputs from its inputs.

    An update has low rank in that view. PyTorch stores a kernel as (out, in, *window),
    which `matrix_shape` suits. Keras and Flax store it as (*window, in, out), and the
    output projection of attention as (heads, head size, out). A shape counts as their
    layout if that makes the window smaller, and if the channels clearly outnumber the
    first dimension. The shape must have at least two dimensions.
    """
    if math.prod(shape[:-2]) < math.prod(shape[2:]):
        # A depthwise kernel of Keras ends with its channels and a small multiplier.
        for axis in (-1, -2):
            if shape[axis] > 2 * shape[0]:
                return math.prod(shape[:axis]), math.prod(shape[axis:])
    return matrix_shape(shape)


def tensor_shape(shape: Shape, order: int) -> Shape:
    """Return a view with at least ``order`` dimensions for a tensor decomposition.

    Dimensions of size 1 are dropped. While there are too few dimensions, the largest
    composite one (the last, if tied) is split into two that are as equal as possible.
    For order 4, 1024 x 768 becomes 32 x 32 x 24 x 32, and a convolution kernel (64, 32,
    3, 3) is unchanged. The result has fewer than ``order`` dimensions if all are prime.
    """
    dims = [n for n in shape if n != 1]
    while 0 < len(dims) < order:
        splits = [(n, i) for i, n in enumerate(dims) if _squarest_divisor(n) > 1]
        if not splits:
            break
        n, i = max(splits)
        dims[i : i + 1] = [_squarest_divisor(n), n // _squarest_divisor(n)]
    return tuple(dims)


def _squarest_divisor(n: int) -> int:
    """Return the largest divisor of ``n`` that does not exceed its square root."""
    return next((m for m in range(math.isqrt(n), 0, -1) if n % m == 0), 1)
