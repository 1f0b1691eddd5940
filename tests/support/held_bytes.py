"""Measures the arrays that an object keeps alive, without knowing its classes."""

import gc
from types import FunctionType, ModuleType

import numpy as np
import torch

from fl_lowrank.runtime.blocks import Block

#: Smaller objects are taken for bookkeeping, such as the entries of the ledger.
_MIN_BYTES = 512


def count_held_bytes(root: object, *, excluding: object) -> int:
    """Return the bytes of all arrays in RAM and on disk that ``root`` refers to."""
    seen, unvisited, total = {id(excluding): excluding}, [root], 0
    while unvisited:
        found = unvisited.pop()
        if id(found) in seen or isinstance(found, type | ModuleType):
            continue
        seen[id(found)] = found
        if isinstance(found, torch.Tensor | np.ndarray):
            size = found.nbytes
        elif isinstance(found, bytes | bytearray | memoryview | Block):
            size = len(found)
        else:
            size = 0
            unvisited += _list_referents(found)
        if size >= _MIN_BYTES:
            total += size
    return total


def _list_referents(found: object) -> list[object]:
    if isinstance(found, FunctionType):  # its globals lead to the whole process
        return list(found.__closure__ or ())
    return gc.get_referents(found)
