"""Encodes, decodes and sums the update of a complete model as one byte string."""

from typing import TYPE_CHECKING

from ..runtime.lazy_names import build_dir, import_on_use, locate_names

__all__ = ["SMALL", "Group", "Layout", "ModelCodec", "layout_of", "read_payloads"]

if TYPE_CHECKING:
    from .codec import SMALL, Layout, ModelCodec, layout_of
    from .groups import Group
    from .reading import read_payloads
else:
    __getattr__ = import_on_use(
        __name__,
        locate_names(
            {
                ".codec": "SMALL Layout ModelCodec layout_of",
                ".groups": "Group",
                ".reading": "read_payloads",
            }
        ),
    )
    __dir__ = build_dir(__name__)
