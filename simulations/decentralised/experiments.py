"""The predefined decentralised experiments, each a table of settings.

``digits`` runs every method on a cycle of 4 clients, in about a minute.

``fashion`` reproduces S. Tikhonkov, "Research and Application of Consensus Algorithms
for Distributed Training of Neural Networks" (thesis, St Petersburg State University,
2021, in Russian): table 6 (a cycle of 4 with batch size 25 and a 6 x 6 torus with batch
size 6, against single models with batch sizes 100 and 216), and tables 4 (unbalanced)
and 7 (gossip) transferred to Fashion-MNIST. The thesis does not state the learning
rate, momentum or number of epochs for this dataset, nor the periods of the
heterogeneous clients, so these values are our own. It shrinks the batch size with the
number of clients instead of scaling the learning rate, so all settings share one
learning rate.

``cifar`` runs the cycle of 4 from tables 3 and 5, for 12 epochs instead of 200.
"""

from collections.abc import Mapping
from typing import Any

type Changes = Mapping[str, Any]

_UNEQUAL = {"train_periods": "1,1,2,2", "mix_periods": "1,1,2,2"}
_TOPK = "topk(fraction=0.1) >> natural()"

DIGITS: Mapping[str, Changes] = {
    "single": {"topology": "complete:1", "batch_size": 64},
    "consensus": {},
    "consensus-every-5": {"mix_every": 5},
    "unbalanced": _UNEQUAL,
    "gossip-4": {"method": "gossip", "gossip_edges": 4},
    "gossip-2": {"method": "gossip", "gossip_edges": 2},
    "gossip-1": {"method": "gossip", "gossip_edges": 1},
    "compressed": {"compressor": _TOPK},
}

_FASHION = {
    "dataset": "fashion-mnist",
    "model": "cnn",
    "epochs": 20,
    "lr": 0.02,
    "momentum": 0.9,
    "warmup_epochs": 5,
    "milestones": "0.6,0.85",
}
_CYCLE = {**_FASHION, "topology": "cycle:4", "batch_size": 25, "evaluate_every": 2}
_TORUS = {**_FASHION, "topology": "torus:6x6", "batch_size": 6, "evaluate_every": 5}

FASHION: Mapping[str, Changes] = {
    "cycle-single": {**_CYCLE, "topology": "complete:1", "batch_size": 100},
    "cycle": _CYCLE,
    "cycle-unbalanced": {**_CYCLE, **_UNEQUAL},
    "cycle-gossip-4": {**_CYCLE, "method": "gossip", "gossip_edges": 4},
    "cycle-gossip-2": {**_CYCLE, "method": "gossip", "gossip_edges": 2},
    "cycle-gossip-1": {**_CYCLE, "method": "gossip", "gossip_edges": 1},
    "cycle-compressed": {**_CYCLE, "compressor": _TOPK},
    "torus-single": {**_TORUS, "topology": "complete:1", "batch_size": 216},
    "torus": _TORUS,
    "torus-unbalanced": {**_TORUS, **_UNEQUAL},
    "torus-unbalanced-often": {**_TORUS, "train_periods": "1,1,2,2"},
    "torus-compressed": {**_TORUS, "compressor": _TOPK},
}

_RESNET = {
    "model": "resnet20",
    "epochs": 12,
    "lr": 0.1,
    "momentum": 0.9,
    "warmup_epochs": 1,
    "milestones": "0.6,0.85",
    "precision": "bfloat16",
    "evaluate_every": 3,
}

CIFAR: Mapping[str, Changes] = {
    f"{dataset}-{name}": {**_RESNET, "dataset": dataset, **changes}
    for dataset in ("cifar10", "cifar100")
    for name, changes in {
        "single": {"topology": "complete:1", "batch_size": 128},
        "cycle": {"topology": "cycle:4", "batch_size": 32},
    }.items()
}

EXPERIMENTS: Mapping[str, Mapping[str, Changes]] = {
    "digits": DIGITS,
    "fashion": FASHION,
    "cifar": CIFAR,
}
