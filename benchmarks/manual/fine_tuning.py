"""Fine-tuning: the image task of `benchmarks.pretrained`, and the example app."""

from __future__ import annotations

import math
from typing import Any

from fl_lowrank.defaults import AUTO

from .. import pretrained, pretrained_models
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

#: A setting for users who accept a slower start in return for fewer bytes.
SMALLER = "waterfill(ratio=0.01, nmse=0.5)"
#: The compressor of both directions, by label.
_SPECS = {"uncompressed": "identity()", "defaults": AUTO, f"`{SMALLER}`": SMALLER}
_NUM_ROUNDS = 6


def measure_images(spec: str, seed: int, num_rounds: int) -> Figures:
    """Return the loss after each round, and the kilobytes per client and round."""
    clients = pretrained.NUM_CLIENTS
    task = pretrained_models.images(adapters=False, num_clients=clients, seed=seed)
    run = pretrained.train(task, spec, seed=seed, num_rounds=num_rounds, downlink=spec)
    losses = {f"loss {i}": loss for i, loss in enumerate(run.losses)}
    return losses | {"kilobytes": run.kilobytes, "seconds": run.seconds}


def compute_image_ratio(results: Results, spec: str = AUTO) -> float:
    """Return the total compression ratio of the image task."""
    plain = results.average("kilobytes", spec="identity()")
    return plain / results.average("kilobytes", spec=spec)


def tabulate_images(results: Results) -> str:
    """Return one row per compressor."""

    def list_losses(spec: str) -> list[float]:
        return [results.average(f"loss {i}", spec=spec) for i in range(_NUM_ROUNDS + 1)]

    rows = []
    for label, spec in _SPECS.items():
        delays = pretrained.rounds_behind(list_losses("identity()"), list_losses(spec))
        rows.append(
            (
                label,
                format_mean(results.select(f"loss {_NUM_ROUNDS}", spec=spec), ".3f"),
                f"{max(0.0, *delays):.2f}",
                f"{compute_image_ratio(results, spec):.0f}{TIMES}",
                f"{results.average('seconds', spec=spec):.0f} s",
            )
        )
    headings = "Uplink and downlink", "Final loss", "Largest delay (rounds)"
    return format_table((*headings, "Total ratio", "CPU time"), rows)


def measure_example(seed: int, *, compressed: bool) -> Figures:
    """Return the example's megabytes, and its perplexity before and after training."""
    from .. import finetuning  # imports peft, which takes seconds

    config: dict[str, Any] = finetuning.load_config() | {"seed": seed}
    settings = finetuning.SETUPS["compressed" if compressed else "uncompressed"]
    up, down, first, *_, last = finetuning.train(config, settings)
    return {"up": up, "down": down, "first": math.exp(first), "last": math.exp(last)}


def tabulate_example(results: Results) -> str:
    """Return one row without compression, and one with it."""
    figures = "first", "last", "up", "down"
    rows = [
        (label, *(f"{results.average(x, compressed=flag):.1f}" for x in figures))
        for label, flag in (("uncompressed", False), ("defaults", True))
    ]
    headings = "Messages", "Initial perplexity", "Final perplexity"
    return format_table((*headings, "Uplink MB", "Downlink MB"), rows)


PRETRAINED = Benchmark(
    measure_images,
    [
        {"spec": spec, "seed": seed, "num_rounds": _NUM_ROUNDS}
        for spec in _SPECS.values()
        for seed in SEEDS[:3]
    ],
    tabulate_images,
)
EXAMPLE = Benchmark(measure_example, pair_runs([{"seed": SEEDS[0]}]), tabulate_example)
