"""``fl_lowrank.model.encoding``, which is now several modules."""

from ..model.group_table import MAX_TENSORS, read_group_table, write_group_table
from ..model.groups import (
    ALL_ZERO,
    Group,
    concatenated_layout,
    regroup_special_tensors,
    split_groups_by_scale,
    split_independent_groups,
)
from ..model.reading import (
    iter_update,
    read_payloads,
    read_sizes,
    read_update,
    split_update,
)
from ..model.writing import (
    Distortion,
    Encoded,
    EncodedGroup,
    UpdateWriter,
    raise_for_invalid_tensor,
)

__all__ = [
    "ALL_ZERO",
    "MAX_TENSORS",
    "Distortion",
    "Encoded",
    "EncodedGroup",
    "Group",
    "UpdateWriter",
    "concatenated_layout",
    "iter_update",
    "raise_for_invalid_tensor",
    "read_group_table",
    "read_payloads",
    "read_sizes",
    "read_update",
    "regroup_special_tensors",
    "split_groups_by_scale",
    "split_independent_groups",
    "split_update",
    "write_group_table",
]
