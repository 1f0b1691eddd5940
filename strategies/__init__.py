"""The server side: strategy and Grid wrappers, other strategies, and the ledger."""

from __future__ import annotations

from .asynchronous_gossip import AsynchronousGossip
from .compressed import Compressed
from .consensus import Consensus
from .diloco import DiLoCo
from .fedbuff import FedBuff
from .gossip import Gossip
from .grid import CompressedGrid
from .ledger import Ledger
from .moments import Moments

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
