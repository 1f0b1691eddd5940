"""`Marginals`: Adafactor-style rank-1 approximation of non-negative tensors.

Adam's second moments are close to the outer product of one value per row and one per
column, which reflect the typical gradient magnitude in that row and column.

References
----------
N. Shazeer, M. Stern, "Adafactor: Adaptive Learning Rates with Sublinear Memory Cost",
ICML 2018, arXiv 1804.04235.

Differences: the means are taken over the square roots, which Adam divides by, and only
their logarithms are sent, quantized and entropy coded.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from ...numerics.entries import powers_of_two, working_dtype
from ...rng import Rng
from ...types import (
    Coding,
    Compressor,
    Field,
    Guarantee,
    Kind,
    NoGuarantee,
    Payload,
    Shape,
    State,
    check_input,
)
from ..common import cast_and_reshape, require_valid
from .matrix_shape import matrix_shape

MARGINALS = Kind(
    25,
    "marginals",
    ("sides", "levels"),
    (Coding.VARINTS, Coding.SYMBOLS),
    hasty=True,
)

#: Quantization levels per octave for values relative to their mean (error <= 4.5%).
_LEVELS_PER_OCTAVE = 8
#: Quantization levels per octave for the mean of each tensor.
_MEAN_LEVELS_PER_OCTAVE = 64
#: Values below 2^-60 of their mean are raised to that; zero has a separate level.
_MIN_LEVEL = -60 * _LEVELS_PER_OCTAVE
_ZERO_LEVEL = _MIN_LEVEL - 1
_MAX_OCTAVES = 1000  # range of finite float64 values
_HEADER_LENGTH = 3  # per tensor: rows (0 for a vector), columns, level of the mean


@dataclass(frozen=True)
class Marginals(Compressor):
    """Send the means of the rows and columns of a tensor that must stay positive.

    The square root of an entry is approximated by its row mean times its column mean,
    divided by the overall mean. An entry decodes to zero only if its entire row or
    column is zero, so the result is safe to divide by. Vectors are sent entry by entry,
    with a relative error of at most 10%. Negative entries are treated as zero.

    In a per-model rule, all matching tensors share one payload.

    Guarantee: none. Wire cost: half a byte for each row and each column.

    Examples
    --------
    >>> from fl_lowrank import received
    >>> x = torch.tensor([[1.0, 2.0], [2.0, 4.0], [3.0, 6.0]])
    >>> received(Marginals(), x)
    tensor([[0.9786, 1.9571],
            [1.9571, 3.9143],
            [3.2915, 6.5830]])
    """

    name: ClassVar[str] = "marginals"
    kind: ClassVar[Kind] = MARGINALS
    joins: ClassVar[bool] = True

    def guarantee(self, shape: Shape) -> Guarantee:
        """Return no guarantee: the error is unbounded for general inputs."""
        del shape
        return NoGuarantee(
            "entries may differ arbitrarily from their row and column means"
        )

    def encode(self, x: Tensor, state: State, rng: Rng) -> tuple[Payload, State]:
        """Encode a single tensor."""
        return self.encode_all([x], state, rng)

    def encode_all(
        self, tensors: Sequence[Tensor], state: State, rng: Rng
    ) -> tuple[Payload, State]:
        """Encode several tensors in one payload, each with its own mean."""
        del rng
        first = tensors[0]
        flat = check_input(self.name, torch.cat([x.reshape(-1) for x in tensors]))
        roots = flat.to(working_dtype(flat.dtype)).clamp_(min=0.0).sqrt_()
        parts, means, shapes = list[Tensor](), list[Tensor](), list[tuple[int, int]]()
        for x, root in zip(
            tensors, torch.split(roots, [x.numel() for x in tensors]), strict=True
        ):
            if not x.numel():
                continue
            m, n = matrix_shape(tuple(x.shape))
            if x.dim() < 2 or m + n >= m * n:
                m, n, sides = 0, x.numel(), [root]
            else:
                matrix = root.view(m, n)
                sides = [matrix.mean(1), matrix.mean(0)]
            mean = sides[0].mean()
            means.append(mean)
            shapes.append((m, n))
            parts += [side / mean for side in sides]
        sides_sent = torch.empty(0, dtype=torch.int64)
        levels = torch.empty(0, dtype=torch.int16)
        if means:
            numbers = torch.cat(parts)
            levels = (numbers.log2() * _LEVELS_PER_OCTAVE).round().clamp(min=_MIN_LEVEL)
            levels = torch.where(numbers > 0.0, levels, _ZERO_LEVEL).to(torch.int16)
            # If a mean is zero, all its values are zero, so any level will do.
            mean_levels = torch.stack(means).log2().clamp(min=-_MAX_OCTAVES)
            mean_levels = (
                (mean_levels * _MEAN_LEVELS_PER_OCTAVE).round().to("cpu", torch.int64)
            )
            sides_sent = torch.cat(
                [torch.tensor(shapes), mean_levels[:, None]], 1
            ).reshape(-1)
        fields = {
            "sides": Field(Coding.VARINTS, sides_sent),
            "levels": Field(Coding.SYMBOLS, levels),
        }
        shape = tuple(first.shape) if len(tensors) == 1 else (len(flat),)
        return Payload(MARGINALS, shape, first.dtype, fields), state

    @staticmethod
    def decode(payload: Payload) -> Tensor:
        """Form the outer product of the squared row and column values."""
        sides, levels = payload.tensor("sides"), payload.tensor("levels")
        require_valid(
            sides.numel() % _HEADER_LENGTH == 0, payload, f"{sides.numel()} sides"
        )
        pieces = sides.view(-1, _HEADER_LENGTH).tolist()
        counts = [m + n for m, n, _ in pieces]
        fits = all(
            m >= 0 and n > 0 and abs(mean) <= _MAX_OCTAVES * _MEAN_LEVELS_PER_OCTAVE
            for m, n, mean in pieces
        )
        fits = fits and sum(max(m, 1) * n for m, n, _ in pieces) == payload.numel
        require_valid(
            fits and sum(counts) == levels.numel(), payload, f"sides {pieces[:3]}"
        )
        work = working_dtype(payload.dtype)
        most = int(levels.max()) if levels.numel() else 0
        require_valid(
            most <= _MAX_OCTAVES * _LEVELS_PER_OCTAVE, payload, f"a level of {most}"
        )
        # Square the values, and restore exact zeros.
        largest = torch.finfo(work).max
        squares = powers_of_two(levels, _LEVELS_PER_OCTAVE // 2)
        squares.clamp_(max=largest)[levels <= _ZERO_LEVEL] = 0.0
        # Fold the squared overall mean into the column values.
        means = powers_of_two(
            sides.view(-1, _HEADER_LENGTH)[:, 2], _MEAN_LEVELS_PER_OCTAVE // 2
        )
        means.clamp_(max=2.0**1023)  # saturate instead of overflowing
        units = torch.stack([torch.ones_like(means), means], dim=1).view(-1)
        sizes = sides.view(-1, _HEADER_LENGTH)[:, :2].reshape(-1)
        units = units.repeat_interleave(sizes).to(squares.device)
        squares = squares.mul_(units).clamp_(max=largest)
        parts = torch.split(squares.to(work), sizes.tolist())
        flat, begin = squares.new_empty(payload.numel, dtype=work), 0
        one = flat.new_ones(1)  # the only row of a vector
        for rows, columns in zip(parts[::2], parts[1::2], strict=True):
            out = flat[begin : begin + max(len(rows), 1) * len(columns)]
            torch.outer(
                rows if len(rows) else one, columns, out=out.view(-1, len(columns))
            )
            begin += len(out)
        return cast_and_reshape(payload, flat)
