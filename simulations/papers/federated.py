"""The federated setting that all of the papers target: many clients, non-IID data."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fl_lowrank.defaults import AUTO

from .measured import Measured, Sample
from .study import Claim, Finding, Judge, Settings, Study, or_shorter
from .training import RUNS, plan_training, plot_runs, train, train_shorter
from .verdict import Verdict

_ROUNDS = 150
_COMMON: Mapping[str, Any] = {
    **{"alpha": 0.3, "local-epochs": 2, "batch-size": 32, "train-samples": 12000},
    **{"lr": 0.1, "lr-end-factor": 0.01, "evaluate-every": 10},
    **{"fraction-evaluate": 0.0, "num-rounds": _ROUNDS},
}
_FASHION = {"dataset": "fashion-mnist", "model": "mlp"}
_CIFAR = {"dataset": "cifar10", "model": "cnn"}
_BASELINE, _OURS = "FedAvg", "compressed"
#: The uncompressed baseline, and `Compressed(FedAvg())` as in the README. The baseline
#: uses ``identity()`` because ``uplink="none"`` samples different clients, which alone
#: changed the accuracy by up to 1.4 percentage points.
_METHODS: Mapping[str, Mapping[str, Any]] = {
    _BASELINE: {"uplink": "identity()"},
    _OURS: {"uplink": AUTO, "downlink": AUTO},
}


@dataclass(frozen=True)
class _Task:
    """A dataset, a model and a federation.

    Attributes
    ----------
    changes : Mapping
        Run config overrides.
    flower_overhead : float
        Megabytes of overhead that Flower adds to one FedAvg exchange, which needs HTTP
        requests for each array; measured by `benchmarks.sockets`.
    """

    changes: Mapping[str, Any]
    flower_overhead: float
    num_clients: int = 100
    chosen: int = 10  # clients in each round
    long: bool = False

    def settings(self, method: str) -> Mapping[str, Any]:
        """Return the run config overrides for one of the compared methods."""
        share = {"fraction-train": self.chosen / self.num_clients}
        return {**_COMMON, **self.changes, **share, **_METHODS[method]}


_RESNET = "CIFAR-10 with ResNet-20"
_TASKS: Mapping[str, _Task] = {
    "Fashion-MNIST": _Task(_FASHION, 0.025),
    "CIFAR-10": _Task(_CIFAR, 0.033),
    _RESNET: _Task(
        {"dataset": "cifar10", "model": "resnet20", "train-samples": 0}, 0.26, long=True
    ),
    "Fashion-MNIST, 40 clients": _Task(_FASHION, 0.025, num_clients=40),
    "Fashion-MNIST, 10 clients, all in each round": _Task(
        _FASHION, 0.025, num_clients=10
    ),
}
_SHORTER = _Task(
    {
        **{"dataset": "cifar10-16", "model": "resnet20", "train-samples": 1000},
        "local-epochs": 1,
    },
    0.26,
    num_clients=10,
    chosen=1,
)
_SHORTENING = "1 of 10 clients per round, 1,000 images of 16 x 16 pixels"
_MIN_RATIOS = {"up": 100.0, "total": 30.0}
_MAX_ACCURACY_DROP = 0.5  # percentage points
_TARGETS = (
    f"targets: uplink {_MIN_RATIOS['up']:.0f}x, uplink plus downlink "
    f"{_MIN_RATIOS['total']:.0f}x, accuracy -{_MAX_ACCURACY_DROP} percentage points"
)
_COALESCED = 0.01  # Flower's overhead in MB per exchange of one coalesced array


def _settings(full: bool) -> Settings:
    return {
        f"{name}: {method}": plan_training(
            train, task.num_clients, task.settings(method)
        )
        for name, task in _TASKS.items()
        if full or not task.long
        for method in _METHODS
    }


def _shorter() -> Settings:
    clients = _SHORTER.num_clients
    return {
        f"{_RESNET}, shorter: {method}": plan_training(
            train_shorter, clients, _SHORTER.settings(method)
        )
        for method in _METHODS
    }


def _judge(name: str, task: _Task) -> Judge:
    def judge(measured: Measured) -> Finding:
        def figure(method: str, name_of_figure: str) -> Sample:
            return measured.sample(f"{name}: {method}", name_of_figure)

        baseline_up = figure(_BASELINE, "up").mean  # the downlink is equally large
        up, down = figure(_OURS, "up").mean, figure(_OURS, "down").mean
        ratios = {"up": baseline_up / up, "total": 2 * baseline_up / (up + down)}
        num_exchanges = task.chosen * _ROUNDS
        with_overhead = (2 * baseline_up + num_exchanges * task.flower_overhead) / (
            up + down + num_exchanges * _COALESCED
        )
        gain = figure(_OURS, "final").minus(figure(_BASELINE, "final"))
        sign = "+" if gain.mean >= 0.0 else ""
        return Finding(
            f"uplink {ratios['up']:.0f}x, uplink plus downlink {ratios['total']:.3g}x "
            f"({with_overhead:.3g}x including Flower's overhead); accuracy "
            f"{sign}{gain:.2f} percentage points relative to FedAvg's "
            f"{figure(_BASELINE, 'final'):.1f}%",
            Verdict.of(
                [
                    all(
                        ratios[method] >= least for method, least in _MIN_RATIOS.items()
                    ),
                    -gain.mean <= _MAX_ACCURACY_DROP,
                ]
            ),
            details=_TARGETS,
        )

    return judge


def _draw(measured: Measured, path: Path) -> None:
    del measured  # the curves are in the files of the runs
    names = {f"Fashion-MNIST: {method}": method for method in _METHODS}
    plot_runs(names, path.parent / RUNS / path.stem, path)


FEDERATED = Study(
    "The federated setting",
    "The clients have non-IID data: Dirichlet(0.3) labels, and dataset sizes that "
    "follow a power law. Unless a row says otherwise, 10 of 100 clients participate "
    f"in each of {_ROUNDS} rounds. `Compressed(FedAvg())` is compared with "
    "uncompressed FedAvg, which samples the same clients.",
    claims=[
        Claim(
            name,
            "",
            or_shorter(
                _judge(name, task), _judge(f"{_RESNET}, shorter", _SHORTER), _SHORTENING
            )
            if task.long
            else _judge(name, task),
        )
        for name, task in _TASKS.items()
    ],
    settings=_settings,
    draw=_draw,
    short=_shorter(),
)
