"""The defaults beside simpler ways to save traffic, on a CNN and a language model.

All methods use plain Flower's learning rate. For top-k, DCT top-k and PowerSGD, the
quantizer and the scope are those with the least error per byte on an update of seed 0,
and two sizes are shown instead of one that was chosen.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache

import torch
from torch import nn

from fl_lowrank.defaults import AUTO

from .. import accuracy, pretrained, pretrained_models
from .fine_tuning import SMALLER
from .results import (
    SEEDS,
    TIMES,
    Benchmark,
    Figures,
    Results,
    Settings,
    format_mean,
    format_table,
)

#: The name of each task's measure of quality.
QUALITIES = {"cifar10": "Accuracy (%)", "distilgpt2": "Perplexity"}
_CIFAR_ROUNDS, _CIFAR_CLIENTS, _CIFAR_LR = 16, 6, 0.05
_TEXT_ROUNDS, _TEXT_CLIENTS, _TEXT_STEPS = 8, 4, 4
_UNCOMPRESSED = "identity()"


@dataclass(frozen=True)
class Method:
    """A way to save traffic, with the same compressor in both directions.

    Attributes
    ----------
    local_factor : int
        The factor by which rounds are fewer, and local training is longer.
    """

    family: str
    spec: str = _UNCOMPRESSED
    feedback: str = "ef"
    local_factor: int = 1

    @property
    def settings(self) -> Settings:
        """The arguments of `measure` that describe this method."""
        return {name: x for name, x in vars(self).items() if name != "family"}


PLAIN, DEFAULT = Method("plain Flower"), Method("fl-lowrank, defaults", AUTO)


def list_methods(task: str) -> Iterator[Method]:
    """Yield the methods, with sizes that suit the task's model."""
    is_cnn = task == "cifar10"
    yield PLAIN
    yield Method("a quarter of the rounds", local_factor=4)
    yield Method("float16", "f16()", "plain")
    yield Method("8 bits", "uniform(bits=8)", "plain")
    yield Method("NF4", "nf4()", "plain")
    yield Method("EDEN, 3 bits", "eden(bits=3)", "plain")
    for fraction in (0.3, 0.05) if is_cnn else (0.7, 0.1):
        yield Method("top-k", f"flat(inner=topk(fraction={fraction}) >> natural())")
    for fraction in 0.3, 0.05:
        yield Method("DCT top-k", f"dct_topk(fraction={fraction}) >> natural()")
    for rank in (32, 8) if is_cnn else (4, 1):
        yield Method("PowerSGD", f"powersgd(rank={rank}) >> uniform(bits=4)")
    yield DEFAULT
    yield Method("fl-lowrank, smaller", SMALLER)


def build_cnn() -> nn.Module:
    """Build a convolutional network of 156,410 parameters for CIFAR-10."""
    return nn.Sequential(
        *(nn.Conv2d(3, 16, 4, 2, 1), nn.ReLU(), nn.Conv2d(16, 32, 3, 2, 1), nn.ReLU()),
        *(nn.Conv2d(32, 64, 3, 2, 1), nn.ReLU(), accuracy.build_mlp(1024, 128, 10)),
    )


def _train_cnn(seed: int, spec: str, feedback: str, local_factor: int) -> Figures:
    num_rounds = _CIFAR_ROUNDS // local_factor

    def build_sgd(parameters: list[nn.Parameter], round_: int) -> torch.optim.Optimizer:
        remaining = 1.0 - (round_ - 1) / num_rounds
        return torch.optim.SGD(parameters, _CIFAR_LR * math.sqrt(remaining), 0.9)

    task = accuracy.Task(
        *("cifar10", build_cnn),
        optimizer=build_sgd,
        num_samples=3000,
        num_clients=_CIFAR_CLIENTS,
        clients_per_round=_CIFAR_CLIENTS,
        num_rounds=num_rounds,
        local_epochs=local_factor,
        evaluated_rounds=1,
    )
    settings = {"uplink": spec, "downlink": spec, "feedback": feedback}
    found = accuracy.run_task(task, seed, None if spec == _UNCOMPRESSED else settings)
    megabytes = (found.bytes_up + found.bytes_down) / 1e6
    return {"quality": found.accuracy, "megabytes": megabytes, "seconds": found.seconds}


@cache
def _load_text_task(seed: int) -> pretrained_models.Task:
    return pretrained_models.text(adapters=True, num_clients=_TEXT_CLIENTS, seed=seed)


def _fine_tune(seed: int, spec: str, feedback: str, local_factor: int) -> Figures:
    num_rounds = _TEXT_ROUNDS // local_factor
    found = pretrained.train(
        *(_load_text_task(seed), spec),
        seed=seed,
        num_rounds=num_rounds,
        num_steps=_TEXT_STEPS * local_factor,
        every_round=False,
        feedback=feedback,
        downlink=spec,
    )
    return {
        "quality": math.exp(found.losses[-1]),
        "megabytes": found.kilobytes * num_rounds * _TEXT_CLIENTS / 1e3,
        "seconds": found.seconds,
    }


def measure(
    task: str, seed: int, spec: str, feedback: str, local_factor: int
) -> Figures:
    """Return the final model's quality, the total megabytes and the CPU seconds."""
    train = _train_cnn if task == "cifar10" else _fine_tune
    return train(seed, spec, feedback, local_factor)


def list_gaps(results: Results, task: str, method: Method) -> list[float]:
    """Return a method's quality minus that of plain Flower, by seed."""
    plain, own = (
        results.select("quality", task=task, **x.settings) for x in (PLAIN, method)
    )
    return [b - a for a, b in zip(plain, own, strict=True)]


def compute_ratio(results: Results, task: str, method: Method, figure: str) -> float:
    """Return a figure of plain Flower over that of a method."""
    plain, own = (
        results.average(figure, task=task, **x.settings) for x in (PLAIN, method)
    )
    return plain / own


def _format_row(results: Results, task: str, method: Method) -> tuple[str, ...]:
    quality, megabytes, seconds = (
        results.average(figure, task=task, **method.settings)
        for figure in ("quality", "megabytes", "seconds")
    )
    return (
        method.family,
        "" if method.spec in (_UNCOMPRESSED, AUTO) else f"`{method.spec}`",
        f"{quality:.1f}",
        ""
        if method == PLAIN
        else format_mean(list_gaps(results, task, method), "+.1f"),
        f"{megabytes:.1f}",
        f"{compute_ratio(results, task, method, 'megabytes'):.0f}{TIMES}",
        f"{seconds:.0f} s",
    )


def tabulate(results: Results) -> str:
    """Return one table per task."""
    return "\n".join(
        format_table(
            (
                *(f"Method on {task}", "Uplink and downlink", quality, "Difference"),
                *("Total MB", "Total ratio", "CPU time"),
            ),
            (_format_row(results, task, method) for method in list_methods(task)),
        )
        for task, quality in QUALITIES.items()
    )


COMPARISON = Benchmark(
    measure,
    [
        {"task": task, "seed": seed, **method.settings}
        for task in QUALITIES
        for seed in SEEDS[:3]
        for method in list_methods(task)
    ],
    tabulate,
)
