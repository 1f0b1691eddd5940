"""Assign samples to the clients, and draw their batches."""

from collections.abc import Sequence
from fractions import Fraction
from itertools import accumulate

import torch
from torch import Tensor

from fl_lowrank import rng

from ..errors import SimulationError


def assign_samples(num_samples: int, periods: Sequence[int], seed: int) -> list[Tensor]:
    """Assign samples at random, in proportion to 1 / period of each client.

    Returns the indices of each client's samples; each sample belongs to one client.
    """
    order = rng.stream(seed, "shares").bits32(num_samples).argsort(stable=True)
    powers = [Fraction(1, period) for period in periods]
    ends = [round(num_samples * end / sum(powers)) for end in accumulate(powers)]
    return [order[a:b] for a, b in zip([0, *ends[:-1]], ends, strict=True)]


def steps_in_epoch(
    shares: Sequence[Tensor], periods: Sequence[int], batch_size: int
) -> int:
    """Count the steps in which the clients together make one pass over the data."""
    return min(
        len(share) * period // batch_size
        for share, period in zip(shares, periods, strict=True)
    )


class Batches:
    """Draws each client's batches by cycling through its samples.

    The samples are reshuffled for each pass. A batch may span two passes.
    """

    def __init__(self, shares: Sequence[Tensor], batch_size: int, seed: int) -> None:
        smallest = min(len(share) for share in shares)
        if smallest < batch_size:
            raise SimulationError(
                f"--batch-size {batch_size}: a client has only {smallest} samples; "
                "use fewer clients or smaller batches."
            )
        self._shares = shares
        self._batch_size = batch_size
        self._seed = seed
        self._orders: dict[int, tuple[int, Tensor]] = {}

    def draw(self, client: int, number: int) -> Tensor:
        """Return the sample indices of a client's batch `number`, counted from 0."""
        size = len(self._shares[client])
        parts, start, missing = [], number * self._batch_size, self._batch_size
        while missing:
            epoch, at = divmod(start, size)
            part = self._order(client, epoch)[at : at + missing]
            parts.append(part)
            start, missing = start + len(part), missing - len(part)
        return torch.cat(parts)

    def _order(self, client: int, epoch: int) -> Tensor:
        known, order = self._orders.get(client, (-1, torch.empty(0)))
        if known != epoch:
            share = self._shares[client]
            bits = rng.stream(self._seed, "batches", client, epoch).bits32(len(share))
            order = share[bits.argsort(stable=True)]
            self._orders[client] = epoch, order
        return order
