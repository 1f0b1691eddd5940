"""The user's dataset, whose samples are converted only where they are used."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from torch import Tensor

from ..dataset import Dataset, Preparation
from .labels import Classes
from .samples import MAX_PIXEL, UNCHANGED, Conversion, has_channels_last, name_dtype

#: Number of values that are converted at once in a pass over all samples.
_CHUNK_VALUES = 2**20


@dataclass(frozen=True, kw_only=True)
class CustomDataset(Dataset):
    """A dataset whose samples have the user's axes, dtype and values.

    One copy in RAM thus serves both forms. `notes` say how the data were read, and
    `warnings` what may be wrong with them. `columns` say how a table was encoded.
    """

    conversion: Conversion
    classes: Classes
    notes: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    columns: tuple[dict[str, Any], ...] = field(default=(), hash=False)

    def to_form(self, x: Tensor, form: str) -> Tensor:
        """See `Dataset`."""
        return x if form == UNCHANGED else self.conversion.apply(x)

    def describe_preparation(self, form: str) -> Preparation:
        """See `Dataset`."""
        if form == UNCHANGED:
            return Preparation()
        divisor = MAX_PIXEL if self.conversion.is_scaled else 1
        return Preparation(has_channels_last(self.sample_shape), divisor)

    def iterate_converted(self, x: Tensor) -> Iterator[Tensor]:
        """See `Dataset`."""
        return map(self.conversion.apply, _split_into_chunks(x))

    def with_scaling(self, *, is_scaled: bool) -> CustomDataset:
        """Return the dataset with a scaling that its own values need not suggest."""
        return replace(self, conversion=replace(self.conversion, is_scaled=is_scaled))

    def describe(self, form: str) -> str:
        """Say what was read, and what a model gets in a form."""
        x = self.train_x
        sizes = f"{len(x):,} training and {len(self.test_x):,} test"
        if self.test_x is x:
            sizes = f"{len(x):,} test"
        shape = tuple(self.to_form(x[:1], form).shape[1:])
        parts = [f"{sizes} samples of shape {shape} in {self.classes.describe()}"]
        if form == UNCHANGED:
            parts.append(f"{name_dtype(x)} samples unchanged")
        else:
            parts += self.conversion.list_changes(x)
        chunks = (self.to_form(c, form).float() for c in _split_into_chunks(x))
        extremes = [float(value) for chunk in chunks for value in chunk.aminmax()]
        parts.append(f"values from {min(extremes):.3g} to {max(extremes):.3g}")
        return "; ".join([*parts, *self.notes])


def _split_into_chunks(x: Tensor) -> tuple[Tensor, ...]:
    chunks: tuple[Tensor, ...] = x.split(max(_CHUNK_VALUES // x[0].numel(), 1))
    return chunks
