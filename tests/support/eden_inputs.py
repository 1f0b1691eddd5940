"""Typical and worst inputs of EDEN."""

import torch
from torch import Tensor

import fl_lowrank as fll


def distributions(d: int) -> dict[str, Tensor]:
    """Return Gaussian, Student-t3 and shuffled Zipf samples with random signs."""
    rng = fll.rng.stream(1, d)
    normal = rng.child("t").normal(4, d)
    order = rng.child("order").bits32(d).argsort()
    rank = torch.arange(1, d + 1)[order]
    return {
        "normal": rng.normal(d),
        "t3": normal[0] / (normal[1:].square().sum(0) / 3).sqrt(),
        "zipf": rng.child("signs").normal(d).sign() / rank,
    }


def worst_inputs(d: int) -> dict[str, Tensor]:
    """Return the worst inputs for a Hadamard rotation, and a Gaussian one."""
    x = torch.zeros(5, d)
    x[0, d // 3] = 2.0
    x[1, [0, d - 1]] = 1.0
    x[2, : d // 2 + 1] = 1.0
    x[3] = 2.0 ** -torch.arange(d)
    x[4] = fll.rng.stream(2, d).normal(d)
    return dict(zip(("one", "two", "half", "powers", "normal"), x, strict=True))
