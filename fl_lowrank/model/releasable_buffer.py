"""A buffer whose parts can be returned to the system while the rest is in use."""

from __future__ import annotations

import mmap

import torch
from torch import Tensor

from ..system import allocate_pages, release_pages


class ReleasableBuffer:
    """A zero-initialized float64 vector whose memory can be freed part by part.

    The float64 sum of a round's updates takes twice the memory of a float32 model, and
    the mean computed from the sum takes that of another model. Freeing each part of the
    sum after its use avoids holding both in full. On Windows, parts are not freed
    early.

    Parameters
    ----------
    numel : int
        Number of entries.

    Attributes
    ----------
    vector : Tensor
        The vector; views of it keep the memory alive.
    """

    def __init__(self, numel: int) -> None:
        self._map = allocate_pages(8 * max(numel, 1))
        self.vector = torch.frombuffer(self._map, dtype=torch.float64)[:numel]

    def release(self, part: Tensor) -> None:
        """Free the memory pages that lie entirely within a flat slice of the vector.

        The slice must not be read again, because its contents may be zeroed.
        """
        begin = part.data_ptr() - self.vector.data_ptr()
        first = -(-begin // mmap.PAGESIZE) * mmap.PAGESIZE
        last = (begin + part.nbytes) // mmap.PAGESIZE * mmap.PAGESIZE
        if last > first:
            release_pages(self._map, first, last - first)
