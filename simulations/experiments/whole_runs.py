"""Runs to convergence on all samples: two published protocols, and a shorter one.

References
----------
Q. Li, Y. Diao, Q. Chen, B. He, "Federated Learning on Non-IID Data Silos: An
Experimental Study", 2021, arXiv 2102.02079.

FL-Simulator, https://github.com/woodenchild95/FL-Simulator.
"""

from .experiment import Experiment

_COMMON = {
    "model": "lenet",
    "partition": "dirichlet-by-class",
    "alpha": 0.5,
    "held-out": 0.0,
    "momentum": 0.9,
}
_ROWS = {
    "uncompressed": {"uplink": "identity()"},
    "default": {},
    "compact": {"preset": "compact"},
}

NIID_BENCH = Experiment(
    description="NIID-Bench on Fashion-MNIST (90 CPU minutes per row)",
    num_clients=10,
    common=_COMMON
    | {
        "dataset": "fashion-mnist",
        "num-rounds": 50,
        "local-epochs": 10,
        "batch-size": 64,
        "lr": 0.01,
        "weight-decay": 1e-5,
    },
    settings=_ROWS,
)

CIFAR = Experiment(
    description="CIFAR-10, 10 of 100 clients (12 to 20 CPU minutes per row)",
    num_clients=100,
    common=_COMMON
    | {
        "dataset": "cifar10",
        "augment": "crop-flip",
        "fraction-train": 0.1,
        "num-rounds": 300,
        "evaluate-every": 10,
        "local-epochs": 1,
        "batch-size": 50,
        "lr": 0.03,
        "lr-end-factor": 0.01,
        "weight-decay": 5e-4,
    },
    settings=_ROWS,
)

CIFAR_RESNET = Experiment(
    description="ResNet-18 on CIFAR-10 as in FL-Simulator (hours on a GPU)",
    num_clients=100,
    common={
        "dataset": "cifar10",
        "model": "resnet18-gn",
        "partition": "dirichlet",
        "alpha": 0.6,
        "size-skew": 0.0,
        "held-out": 0.0,
        "augment": "crop-flip",
        "fraction-train": 0.1,
        "num-rounds": 1000,
        "evaluate-every": 10,
        "local-epochs": 5,
        "batch-size": 50,
        "lr": 0.1,
        "lr-decay": 0.998,
        "weight-decay": 1e-3,
        "max-grad-norm": 10.0,
    },
    settings=_ROWS,
)
