"""The defaults beside simpler ways to save traffic, on a CNN and a language model.

All methods use plain Flower's learning rate. For top-k and PowerSGD, the quantizer and
the scope are those with the least error per byte on an update of seed 0.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor, nn

from fl_lowrank.defaults import AUTO

from .. import accuracy, pretrained
from ..tasks import pretrained_models
from .fine_tuning import COMPACT_LINKS, DEFAULT_LINKS
from .policy import Setup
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
_CIFAR_ROUNDS, _CIFAR_STEPS, _CIFAR_LR = 60, 40, 0.04
_TEXT_ROUNDS, _TEXT_CLIENTS, _TEXT_STEPS = 8, 4, 4
_UNCOMPRESSED = "identity()"


@dataclass(frozen=True)
class Method:
    """A way to save traffic.

    Attributes
    ----------
    local_factor : int
        The factor by which rounds are fewer, and local training is longer.
    is_compact : bool
        Whether the compact preset replaces ``spec`` and ``feedback``.
    """

    family: str
    spec: str = _UNCOMPRESSED
    feedback: str = "ef"
    local_factor: int = 1
    is_compact: bool = False

    @property
    def settings(self) -> Settings:
        """The arguments of `measure` that describe this method."""
        links = {"uplink": self.spec, "downlink": self.spec, "feedback": self.feedback}
        if self.is_compact:
            links = COMPACT_LINKS
        return {**links, "local_factor": self.local_factor}


PLAIN, DEFAULT = Method("plain Flower"), Method("fl-lowrank, default", AUTO)
COMPACT = Method("fl-lowrank, compact", AUTO, is_compact=True)


def list_methods(task: str) -> Iterator[Method]:
    """Yield the methods, with sizes that suit the task's model."""
    is_cnn = task == "cifar10"
    yield PLAIN
    yield Method("a quarter of the rounds", local_factor=4)
    yield Method("EDEN, 3 bits", "eden(bits=3)", "plain")
    for fraction in (0.12, 0.05, 0.025) if is_cnn else (0.7, 0.3, 0.1):
        yield Method("top-k", f"flat(inner=topk(fraction={fraction}) >> natural())")
    for rank in (16,) if is_cnn else (4, 1):
        yield Method("PowerSGD", f"powersgd(rank={rank}) >> uniform(bits=4)")
    yield DEFAULT
    yield COMPACT


def build_cnn() -> nn.Module:
    """Build a CNN with BatchNorm and 176,778 parameters for CIFAR-10."""
    layers = list[nn.Module]()
    for inputs, outputs, size, stride in (3, 32, 4, 2), (32, 64, 3, 1), (64, 96, 3, 1):
        layers.append(nn.Conv2d(inputs, outputs, size, stride, 1, bias=False))
        layers += nn.MaxPool2d(2), nn.BatchNorm2d(outputs), nn.ReLU()
    model = nn.Sequential(*layers, accuracy.build_mlp(384, 256, 10))
    return nn.utils.convert_conv2d_weight_memory_format(model, torch.channels_last)


def _score_with_mirror(model: nn.Module, images: Tensor, labels: Tensor) -> float:
    """Return the accuracy in percent, from each image and its mirror image."""
    logits = torch.cat([model(x) + model(x.flip(3)) for x in images.split(100)])
    return 100.0 * float((logits.argmax(1) == labels).float().mean())


def _train_cnn(seed: int, local_factor: int, links: Settings) -> Figures:
    num_rounds = _CIFAR_ROUNDS // local_factor

    def build_sgd(parameters: list[nn.Parameter], round_: int) -> torch.optim.Optimizer:
        remaining = 1.0 - (round_ - 1) / num_rounds
        return torch.optim.SGD(parameters, _CIFAR_LR * remaining, 0.9, fused=True)

    task = accuracy.Task(
        "cifar10",
        build_cnn,
        optimizer=build_sgd,
        score=_score_with_mirror,
        num_samples=50_000,
        num_rounds=num_rounds,
        local_steps=_CIFAR_STEPS * local_factor,
        evaluated_rounds=4 // local_factor,
    )
    is_plain = links["uplink"] == _UNCOMPRESSED
    found = accuracy.run_task(task, seed, None if is_plain else links)
    megabytes = (found.bytes_up + found.bytes_down) / 1e6
    return {"quality": found.accuracy, "megabytes": megabytes, "seconds": found.seconds}


@cache
def _load_text_task(seed: int) -> pretrained_models.Task:
    return pretrained_models.text(adapters=True, num_clients=_TEXT_CLIENTS, seed=seed)


def _fine_tune(seed: int, local_factor: int, links: Settings) -> Figures:
    num_rounds = _TEXT_ROUNDS // local_factor
    found = pretrained.train(
        _load_text_task(seed),
        seed=seed,
        num_rounds=num_rounds,
        num_steps=_TEXT_STEPS * local_factor,
        every_round=False,
        **links,
    )
    return {
        "quality": math.exp(found.losses[-1]),
        "megabytes": found.kilobytes * num_rounds * _TEXT_CLIENTS / 1e3,
        "seconds": found.seconds,
    }


def measure(task: str, seed: int, local_factor: int, **links: str) -> Figures:
    """Return the final model's quality, the total megabytes and the CPU seconds."""
    train = _train_cnn if task == "cifar10" else _fine_tune
    return train(seed, local_factor, DEFAULT_LINKS | links)


def describe(task: str, seed: int, local_factor: int, **links: str) -> Setup | None:
    """Return the setup of a run."""
    is_cnn = task == "cifar10"
    if is_cnn and links.get("uplink") == _UNCOMPRESSED:
        return None
    return Setup(links, has_absences=is_cnn)


def list_gaps(results: Results, task: str, method: Method) -> list[float]:
    """Return a method's quality minus that of plain Flower, by seed."""
    return results.subtract("quality", method.settings, PLAIN.settings, task=task)


def compute_ratio(results: Results, task: str, method: Method, figure: str) -> float:
    """Return a figure of plain Flower over that of a method."""
    plain, own = (
        results.average(figure, task=task, **x.settings) for x in (PLAIN, method)
    )
    return plain / own


def _format_row(results: Results, task: str, method: Method) -> tuple[str, ...]:
    quality, megabytes = (
        results.average(figure, task=task, **method.settings)
        for figure in ("quality", "megabytes")
    )
    # Only the first seed's runs must come from one machine.
    seconds = results.average("seconds", task=task, seed=SEEDS[0], **method.settings)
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
    describe=describe,
)
