"""Combinators that flatten a tensor (`Flat`) or dispatch on its size (`BySize`)."""

import math
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from ...errors import SettingError
from ...rng import Rng
from ...types import (
    Coding,
    Compressor,
    Field,
    Guarantee,
    Importance,
    Payload,
    Shape,
    State,
)
from ..dense import DENSE


@dataclass(frozen=True)
class Flat(Compressor):
    """Flatten the tensor to a vector before compressing it with ``inner``.

    In a per-model rule, all matching tensors of the same dtype are concatenated into
    one vector. For example, ``flat(inner=topk(fraction=0.01))`` keeps the largest 1%
    across all layers instead of 1% of each layer.

    Guarantee and wire cost: those of ``inner`` for the vector, plus about 10 bytes for
    a single tensor that is not one-dimensional.

    Examples
    --------
    >>> import torch
    >>> from fl_lowrank import TopK, received
    >>> received(Flat(TopK(k=1)), torch.tensor([[3.0, -1.0], [0.5, 2.0]]))
    tensor([[3., 0.],
            [0., 0.]])
    """

    name: ClassVar[str] = "flat"
    example_specs: ClassVar[tuple[str, ...]] = (
        "flat(inner=topk(fraction=0.01) >> natural())",
    )
    joins: ClassVar[bool] = True

    inner: Compressor

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the inner compressor's guarantee for the flattened shape."""
        return self.inner.guarantee((math.prod(shape),))

    def mean_block(self, shape: Shape) -> int | None:
        """Return the inner compressor's block for the flattened shape."""
        return self.inner.mean_block((math.prod(shape),))

    def init(self, shape: Shape) -> State:
        """Return the inner compressor's initial state for the flattened shape."""
        return self.inner.init((math.prod(shape),))

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Encode the vector; a nested payload keeps the tensor's shape."""
        inner, state = self.inner.encode(x.reshape(-1), state, rng)
        if x.dim() == 1:
            return inner, state
        fields = {"values": Field(Coding.NESTED, inner)}
        return Payload(DENSE, tuple(x.shape), x.dtype, fields), state


@dataclass(frozen=True)
class BySize(Compressor):
    """Use one compressor for small tensors, and another for large ones.

    When a model is compressed, tensors that use the same compressor may be encoded
    together.

    Guarantee and wire cost: those of the chosen compressor.

    Parameters
    ----------
    threshold : int
        Minimum number of entries of a large tensor.
    small, large : Compressor
        Compressors for tensors below the threshold, and at or above it.

    Examples
    --------
    >>> import torch
    >>> from fl_lowrank import F16, Sign, received
    >>> c = BySize(threshold=3, small=F16(), large=Sign())
    >>> received(c, torch.ones(2) / 3), received(c, torch.tensor([3.0, 1.0, 2.0]))
    (tensor([0.3333, 0.3333]), tensor([2., 2., 2.]))
    """

    name: ClassVar[str] = "by_size"
    example_specs: ClassVar[tuple[str, ...]] = (
        "by_size(threshold=1000, small=f16(), large=topk(fraction=0.01) >> natural())",
    )

    threshold: int
    small: Compressor
    large: Compressor

    def __post_init__(self) -> None:
        if self.threshold < 0:
            msg = f"by_size: expected a threshold of at least 0, found {self.threshold}"
            raise SettingError(msg)

    def choose(self, shape: Shape) -> Compressor:
        """Return the compressor for tensors of this shape."""
        found = self.large if math.prod(shape) >= self.threshold else self.small
        return found.choose(shape) if isinstance(found, BySize) else found

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return the guarantee of the selected compressor."""
        return self.choose(shape).guarantee(shape)

    def mean_block(self, shape: Shape) -> int | None:
        """Return the block of the selected compressor."""
        return self.choose(shape).mean_block(shape)

    def init(self, shape: Shape) -> State:
        """Return the initial state of the selected compressor."""
        return self.choose(shape).init(shape)

    def importance(self, shape: Shape) -> Importance | None:
        """Describe the importance weights of the selected compressor."""
        return self.choose(shape).importance(shape)

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Encode with the selected compressor."""
        return self.choose(tuple(x.shape)).encode(x, state, rng)
