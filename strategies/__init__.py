"""The server side: strategy and Grid wrappers, other strategies, and the ledger."""

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from fl_lowrank.runtime.lazy_names import build_dir, import_on_use

if __name__ == "strategies":  # the folder's name in a clone means the same package
    sys.modules[__name__] = import_module("fl_lowrank.strategies")

from .compressed import Compressed
from .diloco import DiLoCo
from .grid import CompressedGrid
from .ledger import Ledger

if TYPE_CHECKING:
    from .asynchronous_gossip import AsynchronousGossip
    from .consensus import Consensus
    from .fedbuff import FedBuff
    from .gossip import Gossip
    from .moments import Moments
else:
    __getattr__ = import_on_use(
        __name__,
        {
            "AsynchronousGossip": ".asynchronous_gossip:AsynchronousGossip",
            "Consensus": ".consensus:Consensus",
            "FedBuff": ".fedbuff:FedBuff",
            "Gossip": ".gossip:Gossip",
            "Moments": ".moments:Moments",
        },
    )
    __dir__ = build_dir(__name__)

__all__ = [
    "AsynchronousGossip",
    "Compressed",
    "CompressedGrid",
    "Consensus",
    "DiLoCo",
    "FedBuff",
    "Gossip",
    "Ledger",
    "Moments",
]
