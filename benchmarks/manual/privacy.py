"""Accuracy under local differential privacy: the task of `benchmarks.noise`."""

from statistics import fmean

from flwr.clientapp.mod import LocalDpMod

from fl_lowrank.defaults import AUTO

from .. import noise, optimizers
from .policy import Setup
from .results import (
    SEEDS,
    TIMES,
    Benchmark,
    Figures,
    Results,
    format_mean,
    format_table,
    pair_runs,
)


def measure(sensitivity: float, seed: int, *, compressed: bool) -> Figures:
    """Return a run's accuracy and uplink bytes."""
    mod = LocalDpMod(noise.CLIP, sensitivity, noise.EPSILON, noise.DELTA)
    uplink = AUTO if compressed else "identity()"
    found, up, _ = optimizers.train("convolutional", "SGD", seed, uplink, AUTO, [mod])
    return {"accuracy": fmean(found[-noise.LAST :]), "up": sum(up)}


def describe(sensitivity: float, seed: int, *, compressed: bool) -> Setup:
    """Return the setup of a run."""
    return Setup({"uplink": AUTO if compressed else "identity()"}, has_absences=True)


def tabulate(results: Results) -> str:
    """Return one row per sensitivity."""
    rows = [
        (
            x,
            f"{results.average('accuracy', sensitivity=x, compressed=False):.1f}%",
            format_mean(results.subtract_plain("accuracy", sensitivity=x), "+.2f"),
            f"{results.compute_ratio('up', sensitivity=x):.0f}{TIMES}",
        )
        for x in noise.SENSITIVITIES
    ]
    headings = "Sensitivity", "Uncompressed", "Difference (pp)", "Uplink ratio"
    return format_table(headings, rows)


PRIVACY = Benchmark(
    measure,
    pair_runs(
        {"sensitivity": sensitivity, "seed": seed}
        for sensitivity in noise.SENSITIVITIES
        for seed in SEEDS[:3]
    ),
    tabulate,
    describe=describe,
)
