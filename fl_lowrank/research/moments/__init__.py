"""Exchange of optimizer state (moments): array names, compressors and messages."""

from typing import TYPE_CHECKING

from ...runtime.lazy_names import build_dir, import_on_use

__all__ = [
    "FIRST",
    "KEY",
    "SECOND",
    "STEPS",
    "MomentsMessage",
    "are_moments",
    "check_second",
    "is_first",
    "lossless",
    "rules",
    "split",
    "split_layout",
]

if TYPE_CHECKING:
    from .message import (
        FIRST,
        KEY,
        SECOND,
        STEPS,
        MomentsMessage,
        are_moments,
        check_second,
        is_first,
        lossless,
        rules,
        split,
        split_layout,
    )
else:
    __getattr__ = import_on_use(__name__, {x: f".message:{x}" for x in __all__})
    __dir__ = build_dir(__name__)
