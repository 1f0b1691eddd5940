"""The client side: mods that compress updates or mix models, and their storage."""

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from fl_lowrank.runtime.lazy_names import build_dir, import_on_use

if __name__ == "clients":  # the folder's name in a clone means the same package
    sys.modules[__name__] = import_module("fl_lowrank.clients")

from .compression import CompressionMod
from .storage import ContextHome, FileHome

if TYPE_CHECKING:
    from .compressed_client import CompressedClient
    from .consensus import ConsensusMod
    from .model_gradient import build_gradient_fn
    from .moments import load_moments, moments_of
else:
    __getattr__ = import_on_use(
        __name__,
        {
            "CompressedClient": ".compressed_client:CompressedClient",
            "ConsensusMod": ".consensus:ConsensusMod",
            "build_gradient_fn": ".model_gradient:build_gradient_fn",
            "load_moments": ".moments:load_moments",
            "moments_of": ".moments:moments_of",
        },
    )
    __dir__ = build_dir(__name__)

__all__ = [
    "CompressedClient",
    "CompressionMod",
    "ConsensusMod",
    "ContextHome",
    "FileHome",
    "build_gradient_fn",
    "load_moments",
    "moments_of",
]
