"""A model flattened to one vector (a row), the form in which neighbors mix it.

Parameters come first, followed by BatchNorm running statistics and other lossless
arrays. Integer arrays are not part of the row; each vertex keeps its own.
"""

from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from ...model.exact_arrays import split_lossy_and_exact
from ...numerics.entries import require_real
from ...wire.payloads import Layout, TensorLayout
from .choco import rows_as_tensors


class Rows:
    """Convert between models of one layout and flat rows.

    Parameters
    ----------
    layout : Layout
        All arrays of the model, in order.
    patterns : iterable of str
        Name patterns of additional arrays to send losslessly.

    Attributes
    ----------
    parameters, statistics : Layout
        The arrays that make up a row. Parameters have the dtype in which they are sent,
        which is float32 for float16 arrays.
    others : Layout
        Integer arrays, which are not mixed.
    dtype : torch.dtype
        Dtype of rows: float64 if an array has it, else float32.
    """

    def __init__(self, layout: Layout, patterns: Iterable[str] = ()) -> None:
        for name, tensor in layout.items():
            require_real(f"Rows: array {name!r}", tensor.dtype)
        self.layout = dict(layout)
        self.parameters, exact = split_lossy_and_exact(layout, patterns)
        self.statistics = {n: t for n, t in exact.items() if t.dtype.is_floating_point}
        self.others = {n: t for n, t in exact.items() if n not in self.statistics}
        mixed = (*self.parameters.values(), *self.statistics.values())
        double = any(t.dtype == torch.float64 for t in mixed)
        self.dtype = torch.float64 if double else torch.float32

    @property
    def mixed(self) -> Layout:
        """Arrays that make up a row, in its order."""
        return {**self.parameters, **self.statistics}

    @property
    def whole(self) -> Layout:
        """All arrays, in the dtypes in which a public copy is sent."""
        return {**self.mixed, **self.others}

    @property
    def flows(self) -> Layout:
        """Arrays that make up a correction: those of a row, in float64."""
        return {n: TensorLayout(t.shape, torch.float64) for n, t in self.mixed.items()}

    @property
    def num_parameters(self) -> int:
        """Number of entries of a row that are parameters."""
        return sum(t.numel for t in self.parameters.values())

    @property
    def size(self) -> int:
        """Number of entries of a row."""
        return sum(t.numel for t in self.mixed.values())

    def join(self, tensors: Mapping[str, Tensor]) -> Tensor:
        """Flatten the arrays of a model to a row of shape (size,)."""
        for name in self.mixed:
            require_real(f"Rows: array {name!r}", tensors[name].dtype)
        parts = [tensors[name].reshape(-1).to(self.dtype) for name in self.mixed]
        return torch.cat(parts) if parts else torch.zeros(0, dtype=self.dtype)

    def cut(self, row: Tensor) -> dict[str, Tensor]:
        """Split a row into views with the names and shapes of the model's arrays."""
        return rows_as_tensors(row, self.mixed)
