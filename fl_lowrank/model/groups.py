"""Groups of tensors that are encoded together, and how groups are split."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import torch

from ..compressors.allocation.waterfill import (
    Waterfill,
)
from ..compressors.sparse.topk import TopK
from ..errors import SettingError, WireError
from ..types import (
    Compressor,
    Importance,
    Shape,
)
from ..wire.payloads import (
    Layout,
    TensorLayout,
)
from .shards import (
    exceeds_shard,
    split_into_shards,
)

#: Marks a group of all-zero tensors, which gets an empty payload without being encoded.
ALL_ZERO = TopK(k=1)
_SCALE_GAP = 10.0  # ratio of root mean squares; typical networks have gaps of up to 4


@dataclass(frozen=True)
class Group:
    """Tensors that are encoded together, and their compressor.

    ``shares_step`` is True for the groups of `ModelCodec.shared_compressor`.
    `ModelCodec.with_bit_limit` sets ``max_bits``.
    """

    names: tuple[str, ...]
    compressor: Compressor
    layout: TensorLayout
    shares_step: bool = False
    max_bits: float | None = None

    @cached_property
    def state_shapes(self) -> dict[str, Shape]:
        """Names and shapes of the tensors in the compressor's state."""
        state = self.compressor.init(self.layout.shape)
        return {key: tuple(x.shape) for key, x in state.items()}

    @cached_property
    def importance(self) -> Importance | None:
        """The state keys of the compressor's importance weights, or None.

        Raises
        ------
        SettingError
            If a compressor that needs weights is nested in one that transforms the
            entries.
        """
        importance = self.compressor.importance(self.layout.shape)
        weights = Importance().weights
        names = {k for k in self.state_shapes if k.rpartition(".")[2] == weights}
        if names != ({importance.weights} if importance else set()):
            msg = (
                f"tensor {self.names[0]!r}: importance weights are of no use inside "
                f"{self.compressor}, which transforms the entries; use md_... itself, "
                "or on the left of >>"
            )
            raise SettingError(msg)
        return importance


def concatenated_layout(names: Sequence[str], layout: Layout) -> TensorLayout:
    """Return the layout of a single tensor, or of the concatenation of several."""
    first = layout[names[0]]
    if len(names) == 1:
        return first
    if any(layout[name].dtype != first.dtype for name in names):
        msg = f"model: {names[0]!r} is merged with tensors of another dtype"
        raise WireError(msg)
    return TensorLayout((sum(layout[name].numel for name in names),), first.dtype)


def regroup_special_tensors(
    groups: Sequence[Group], special: Mapping[str, Compressor], layout: Layout
) -> list[Group]:
    """Move the tensors in ``special`` to new groups, which are joint if possible."""
    moved: dict[tuple[Compressor, torch.dtype, str], list[str]] = {}
    result = []
    for group in groups:
        staying = tuple(name for name in group.names if name not in special)
        if staying:
            joint = concatenated_layout(staying, layout)
            result.append(replace(group, names=staying, layout=joint))
        for name in group.names:
            if name in special:
                used = special[name]
                alone = "" if used.elementwise or used is ALL_ZERO else name
                moved.setdefault((used, layout[name].dtype, alone), []).append(name)
    order = {name: i for i, name in enumerate(layout)}
    for (compressor, *_), names in moved.items():
        names.sort(key=order.__getitem__)
        result.append(
            Group(tuple(names), compressor, concatenated_layout(names, layout))
        )
    return result


def split_groups_by_scale(
    groups: Iterable[Group], layout: Layout, norms: Mapping[str, float]
) -> Iterator[Group]:
    """Split groups with a shared step where the scales of their tensors have a gap.

    In a typical network, the root mean squares of the tensors cover their range without
    large gaps. A gap indicates a different kind of data, such as counts next to
    weights. A step suited to the larger values would round all the others to zero.
    """
    for group in groups:
        names = [n for n in group.names if layout[n].numel and n in norms]
        if not group.shares_step or len(names) < 2:
            yield group
            continue
        sizes = {name: norms[name] / layout[name].numel ** 0.5 for name in names}
        parts, last = list[set[str]](), 0.0
        for name in sorted(names, key=sizes.__getitem__):
            if not parts or sizes[name] > _SCALE_GAP * last:
                parts.append(set())
            parts[-1].add(name)
            last = sizes[name]
        parts[0] |= {*group.names} - {*names}
        divided = []
        for part in parts:
            own = tuple(name for name in group.names if name in part)
            divided.append(
                replace(group, names=own, layout=concatenated_layout(own, layout))
            )
        largest = max(divided, key=lambda part: part.layout.numel)
        for one in divided:
            used = one.compressor
            if isinstance(used, Waterfill) and used.overall and used.bytes:
                # Only the largest part adjusts its step to meet its share of the size
                # target.
                size = round(used.bytes * one.layout.numel / group.layout.numel)
                used = replace(used, bytes=max(size, 1) if one is largest else None)
                one = replace(one, compressor=used)
            yield one


def split_independent_groups(
    groups: Iterable[Group], layout: Layout
) -> Iterator[Group]:
    """Split large groups into shards if their tensors need no common decision."""
    for group in groups:
        used = group.compressor
        is_relative = isinstance(used, Waterfill) and used.relative is not None
        if is_relative or used.elementwise or used is ALL_ZERO:
            yield from split_group(group, layout)
        else:
            yield group


def split_group(
    group: Group, layout: Layout, originals: Collection[str] = ()
) -> list[Group]:
    """Return one group for each shard of a group's tensors.

    The ``originals`` of tied tensors are kept apart, since they are decoded twice.
    """
    if len(group.names) == 1 or not exceeds_shard({"": group.layout}):
        return [group]
    return [
        replace(group, names=names, layout=concatenated_layout(names, layout))
        for is_original in (False, True)
        for names in split_into_shards(
            (n for n in group.names if (n in originals) == is_original), layout
        )
    ]
