"""Strategies that use individual updates, with ``feedback="plain"``."""

from functools import partial
from typing import Any

import numpy as np
from flwr.serverapp.strategy import (
    DifferentialPrivacyServerSideFixedClipping,
    FedAvg,
    FedMedian,
    Krum,
)

from fl_lowrank.defaults import AUTO, DEFAULT_UPLINK

from .. import accuracy
from ..federation import Settings, Task
from .policy import Setup, describe_task
from .results import (
    SEEDS,
    TIMES,
    Benchmark,
    Figures,
    Results,
    format_mean,
    format_table,
)


def _build_private(**options: Any) -> Any:
    return DifferentialPrivacyServerSideFixedClipping(FedAvg(**options), 0.03, 0.3, 5)


_STRATEGIES = {
    "median": FedMedian,
    "Krum": partial(Krum, num_malicious_nodes=1),
    "central DP": _build_private,
}
_UPLINKS = {'`"auto"`': AUTO, "Relaxing target": DEFAULT_UPLINK}


def _configure(strategy: str, uplink: str | None) -> tuple[Task, Settings]:
    settings = None if uplink is None else {"uplink": uplink, "feedback": "plain"}
    return Task(strategy=_STRATEGIES[strategy]), settings


def measure(strategy: str, uplink: str | None, seed: int) -> Figures:
    """Return a run's accuracy and uplink bytes; None selects plain Flower."""
    task, settings = _configure(strategy, uplink)
    found = accuracy.run_task(task, seed, settings)
    return {"accuracy": found.accuracy, "up": found.bytes_up}


def describe(strategy: str, uplink: str | None, seed: int) -> Setup | None:
    """Return the setup of a run."""
    return describe_task(*_configure(strategy, uplink))


def _format_row(results: Results, strategy: str) -> list[str]:
    select = partial(results.select, strategy=strategy)
    plain = select("accuracy", uplink=None)
    row = [strategy, f"{np.mean(plain):.1f}%"]
    for uplink in _UPLINKS.values():
        gaps = np.subtract(select("accuracy", uplink=uplink), plain).tolist()
        ratio = sum(select("up", uplink=None)) / sum(select("up", uplink=uplink))
        row.append(f"{format_mean(gaps, '+.2f')} pp at {ratio:.0f}{TIMES}")
    return row


def tabulate(results: Results) -> str:
    """Return one row per strategy."""
    rows = (_format_row(results, strategy) for strategy in _STRATEGIES)
    return format_table(("Strategy", "Plain Flower", *_UPLINKS), rows)


NO_FEEDBACK = Benchmark(
    measure,
    [
        {"strategy": strategy, "uplink": uplink, "seed": seed}
        for strategy in _STRATEGIES
        for uplink in (None, *_UPLINKS.values())
        for seed in SEEDS
    ],
    tabulate,
    describe=describe,
)
