"""Keeps the downlink's errors from adding up in a server's control variates.

A client may return the variate that it has received plus its own change, so the error
of each message enters the server's next variate. A delta therefore aims at the variate
plus a *carry*, the sum of what the earlier messages have fallen short by. The sum of
all errors then stays below one quantization step.
"""

from collections.abc import Iterable

import torch

from ..model.lazy import provide
from ..plan.relations import find_companions
from ..types import Tensors
from .target import Target


def list_variates(target: Target) -> list[str]:
    """Return the arrays that get a carry, in a run that has control variates."""
    names = find_companions({name: t.shape for name, t in target.model.layout.items()})
    names -= target.model.list_complex()
    return [name for name in target.lossy if name in names]


def add_carry(target: Target, carry: Tensors) -> Target:
    """Return what a delta aims at. Zeros stay, and their carry waits."""
    aims = {
        name: torch.where(x == 0.0, x, x + carry[name]).numpy()
        for name, x in target.tensors.items()
        if name in carry
    }
    return target.with_values(aims) if aims else target


def compute_carry(
    target: Target, carry: Tensors, result: Tensors, names: Iterable[str]
) -> Tensors:
    """Return the next carry of some arrays, given what the delta has led to."""

    def compute(name: str) -> torch.Tensor:
        error = (target.tensors[name] - result[name]).nan_to_num(0.0, 0.0, 0.0)
        return error + carry[name] if name in carry else error

    return provide({name: target.lossy[name] for name in names}, compute)
