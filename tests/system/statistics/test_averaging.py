"""`CompressedMean` converges to the mean of constant updates."""

import pytest

from tests.support.averaging_workers import (
    SHAPES,
    TOPK,
    distance,
    exchange,
    update,
    workers,
)


@pytest.mark.parametrize(
    ("compressor", "feedback", "tolerance"),
    [
        (TOPK, "ef", 0.1),  # averaged over all steps; excludes the residual
        (TOPK, "ef21", 1e-5),
        (TOPK, "ef21sgdm(momentum=0.5)", 1e-5),
        ("randk(fraction=0.5)", "diana", 1e-5),
        ("randk(fraction=0.5)", "dasha", 1e-5),
        ("powersgd(rank=4)", "ef21", 1e-5),
    ],
)
def test_estimate_converges_to_the_mean_of_constant_updates(
    compressor: str, feedback: str, tolerance: float
) -> None:
    group, updates = workers(compressor, feedback), [update(i) for i in range(3)]
    expected = {n: sum(u[n] for u in updates) / 3 for n in SHAPES}
    found = [exchange(group, updates) for _ in range(150)]
    last = found[-1]
    if feedback == "ef":
        last = {n: sum(f[n] for f in found) / len(found) for n in SHAPES}
    assert distance(found[0], expected) > 0.3
    assert distance(last, expected) < tolerance
