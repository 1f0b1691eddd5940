"""Consensus and gossip: decentralised training against one centralised model."""

import itertools
import math
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from fl_lowrank.compare.paper.drawing import Curve, Panel, draw_panels

from ..storage.results import RunFolder
from .measured import Figures, Measured
from .study import Claim, Finding, Judge, Setting, Settings, Study, or_shorter
from .training import reset_if_incomplete
from .verdict import Verdict

_SEEDS = range(3)
_TOLERANCE = 0.25  # percentage points that rounding alone can cause
_CYCLES = ("cycle:50", "cycle:50,7", "cycle:50,7,15")
_CONTRACTION = 1000.0
_DRAWN = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1000)

#: ResNet-20 as in the thesis. `_AGENTS` has the settings of each decentralised run, and
#: the batch size of its centralised baseline.
_RESNET: Mapping[str, Any] = {
    **{"model": "resnet20", "epochs": 200, "lr": 0.1, "milestones": "0.5,0.75"},
    **{"warmup_epochs": 5.0, "evaluate_every": 10},
}
_AGENTS: Mapping[str, tuple[Mapping[str, Any], int]] = {
    "cycle of 4": ({"topology": "cycle:4", "batch_size": 32}, 128),
    "unequal cycle of 4": (
        {"topology": "cycle:4", "batch_size": 32, "train_periods": "1,1,2,2"},
        128,
    ),
    "torus": ({"topology": "torus:6x6", "batch_size": 6}, 216),
    "torus, gossip": (
        {
            **{"topology": "torus:6x6", "batch_size": 32},
            **{"method": "gossip", "gossip_edges": 36},
        },
        1152,
    ),
    "expander, mixing every 5 steps": (
        {"topology": "margulis:5", "batch_size": 32, "mix_every": 5},
        800,
    ),
    "cycle of 50 with chords": ({"topology": "cycle:50,7,15", "batch_size": 32}, 1600),
}
#: These values are ours: the thesis's 91.5% on CIFAR-10 usually needs both.
_FULL: Mapping[str, Any] = {"augment": "crop-flip", "weight_decay": 1e-4}
#: A run of the same network that takes minutes, for the first entry of `_AGENTS`.
_SHORTER: Mapping[str, Any] = {
    **{"train_samples": 6000, "epochs": 4, "warmup_epochs": 1.0, "evaluate_every": 4},
}
_FIRST = "cycle of 4"


def _measure_graph(topology: str, folder: Path) -> Figures:
    """Measure the worst-case contraction of the consensus distance per mixing step."""
    del folder
    from fl_lowrank.research import mixing  # slow to import, like the next module

    from ..decentralised.graphs import read_graph

    return {"factor": [mixing.metropolis(read_graph(topology)).rho]}


def _train(dataset: str, changes: Mapping[str, Any], folder: Path) -> Figures:
    from ..decentralised.driver import run
    from ..decentralised.settings import DecentralisedSettings

    accuracies = []
    for seed in _SEEDS:
        done = RunFolder(folder / f"seed-{seed}")
        own = {"dataset": dataset, "seed": seed, "out": str(done.path)}
        settings = DecentralisedSettings(**{**_RESNET, **changes, **own})
        if reset_if_incomplete(done, settings.epochs):
            run(settings, lambda _: None)
        accuracies.append(100 * done.read_rounds()[-1]["accuracy"])
    return {"accuracy": accuracies}


def _settings(full: bool) -> Settings:
    found = {
        topology: Setting(partial(_measure_graph, topology)) for topology in _CYCLES
    }
    for dataset in ("cifar10", "cifar100") if full else ():
        for name in _AGENTS:
            found |= _with_baseline(dataset, name, _FULL)
    return found


def _with_baseline(
    dataset: str, name: str, changes: Mapping[str, Any]
) -> dict[str, Setting]:
    """Return a decentralised run and its baseline, which has the same total batch."""
    agents, batch = _AGENTS[name]
    single = {"topology": "complete:1", "batch_size": batch}
    return {
        f"{dataset}: {called}": Setting(
            partial(_train, dataset, {**own, **changes}), dataset
        )
        for called, own in ((name, agents), (str(batch), single))
    }


def _factor(measured: Measured, topology: str) -> float:
    return measured.sample(topology, "factor").mean


def _faster_with_chords(measured: Measured) -> Finding:
    factors = [_factor(measured, topology) for topology in _CYCLES]
    steps = [math.log(_CONTRACTION) / -math.log(factor) for factor in factors]
    return Finding(
        ", ".join(f"{count:,.0f}" for count in steps),
        Verdict.of([a > b for a, b in itertools.pairwise(steps)]),
    )


def _compare_with_baseline(
    dataset: str, names: Sequence[str] = tuple(_AGENTS)
) -> Judge:
    def judge(measured: Measured) -> Finding:
        above = {}
        for name in names:
            _, batch = _AGENTS[name]
            single = measured.sample(f"{dataset}: {batch}", "accuracy")
            agents = measured.sample(f"{dataset}: {name}", "accuracy")
            above[name] = agents.minus(single)
        listing = ", ".join(f"{name} {points:+.2f}" for name, points in above.items())
        return Finding(
            listing, Verdict.of([p.mean >= -_TOLERANCE for p in above.values()])
        )

    return judge


def _fixed_result(command: str, above: Mapping[str, float]) -> Judge:
    """Judge by fixed results of another command, which may take hours to run."""
    listing = ", ".join(f"{name} {points:+.2f}" for name, points in above.items())
    finding = Finding(
        listing,
        Verdict.of([points >= -_TOLERANCE for points in above.values()]),
        f"one seed, measured with `{command}`",
    )
    return lambda _: finding


def _draw(measured: Measured, path: Path) -> None:
    curves = {}
    for topology in _CYCLES:
        factor = _factor(measured, topology)
        steps = [n for n in _DRAWN if factor**n > 1 / _CONTRACTION]
        curves[topology] = Curve(steps, [factor**n for n in steps])
    panel = Panel(
        "Mixing steps",
        "Consensus distance (upper bound)",
        curves,
        title="50 agents, Metropolis weights",
        log="xy",
    )
    draw_panels(path, [panel])


_DIGITS = "fl-lowrank simulate decentralised"
_FASHION = f"{_DIGITS} fashion"

CONSENSUS = Study(
    "Consensus",
    'S. A. Tikhonkov, "Research and application of consensus algorithms for '
    'distributed training of neural networks" (in Russian), Saint Petersburg State '
    "University, 2021. Test accuracies are differences, in percentage points, from a "
    "centralized model that trains on all data with the combined batch size of all "
    "agents (clients). The `--full` runs use `crop-flip` and a weight decay of 1e-4; "
    "these values are ours, and the shorter runs have neither.",
    claims=[
        Claim(
            "Decentralized training is as accurate as centralized training",
            "Fashion-MNIST: cycle of 4 0.00, torus of 36 -0.87",
            _fixed_result(
                _FASHION, {"Fashion-MNIST: cycle of 4": 0.02, "torus of 36": -0.26}
            ),
        ),
        Claim(
            "Accuracy is preserved when agents differ in speed and in dataset size",
            "CIFAR-10: cycle of 4 +0.40, torus of 36 -0.25",
            _fixed_result(
                _FASHION, {"Fashion-MNIST: cycle of 4": 0.03, "torus of 36": -0.22}
            ),
        ),
        Claim(
            "Accuracy is preserved with randomized gossip",
            "CIFAR-100, cycle of 4: 4 edges per step +0.29, 1 edge +0.24",
            _fixed_result(
                _FASHION,
                {
                    "Fashion-MNIST, cycle of 4: 4 edges per step": 0.21,
                    "2 edges": 0.27,
                    "1 edge": 0.10,
                },
            ),
        ),
        Claim(
            "Mixing less often costs little accuracy",
            "CIFAR-10, every 5 steps: expander of 25 +0.58, torus of 36 -2.13",
            _fixed_result(_DIGITS, {"digits, cycle of 4, every 5 steps": -0.21}),
        ),
        Claim(
            "Chords speed up consensus: mixing steps until the consensus distance of "
            f"50 agents has fallen {_CONTRACTION:,.0f}-fold, on a cycle with 0, 1 and "
            "2 chords per agent",
            "",
            _faster_with_chords,
        ),
        Claim(
            "Decentralized training is as accurate with ResNet-20 on CIFAR-10",
            "cycle of 4 +0.34, torus of 36 +0.43",
            or_shorter(
                _compare_with_baseline("cifar10"),
                _fixed_result(f"{_DIGITS} cifar", {_FIRST: 0.20}),
                f"12 epochs instead of 200, only the {_FIRST}",
            ),
        ),
        Claim(
            "Decentralized training is as accurate with ResNet-20 on CIFAR-100",
            "cycle of 4 +0.41, torus of 36 +1.07",
            or_shorter(
                _compare_with_baseline("cifar100"),
                _compare_with_baseline("cifar100-16", [_FIRST]),
                "6,000 images of 16 x 16 pixels, 4 epochs instead of 200, only the "
                f"{_FIRST}",
            ),
        ),
    ],
    settings=_settings,
    draw=_draw,
    short=_with_baseline("cifar100-16", _FIRST, _SHORTER),
)
