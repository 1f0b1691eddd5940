"""Workers of `CompressedMean` that pass their messages directly."""

from collections.abc import Sequence

import torch
from torch import Tensor

import fl_lowrank as fll

SHAPES = {"matrix": (30, 20), "bias": (30,), "scalar": ()}
TOPK = "topk(fraction=0.1) >> natural()"


def update(worker: int, step: int = 0) -> dict[str, Tensor]:
    draws = fll.rng.stream(8, worker, step)
    return {name: draws.child(name).normal(*shape) for name, shape in SHAPES.items()}


def workers(
    compressor: str, feedback: str = "ef", count: int = 3
) -> list[fll.CompressedMean]:
    return [
        fll.CompressedMean(update(0), compressor, feedback, rank=rank)
        for rank in range(count)
    ]


def exchange(
    group: Sequence[fll.CompressedMean], updates: Sequence[dict[str, Tensor]]
) -> dict[str, Tensor]:
    messages = [member.encode(u) for member, u in zip(group, updates, strict=True)]
    first, *others = [member.decode(messages) for member in group]
    for other in others:
        assert all(torch.equal(first[name], other[name]) for name in SHAPES)
    return first


def norm(x: dict[str, Tensor]) -> float:
    return float(torch.cat([v.reshape(-1) for v in x.values()]).norm())


def distance(found: dict[str, Tensor], expected: dict[str, Tensor]) -> float:
    return norm({name: found[name] - x for name, x in expected.items()}) / norm(
        expected
    )
