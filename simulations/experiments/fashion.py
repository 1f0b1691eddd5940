"""Fashion-MNIST with 40 clients and a network with 1,474,550 parameters.

Labels are Dirichlet(0.3), client sizes follow a power law, and clients train for one
local epoch. The runs use a fifth of the training images for 150 rounds, which gives as
many local steps as half of the images for 60 rounds. More rounds suit error feedback,
which delays part of each update by several rounds. The global model is evaluated every
third round. A run takes 20 minutes on one core.
"""

from collections.abc import Mapping
from typing import Any

from .experiment import Experiment

_TOPK = "topk(fraction=0.01) >> natural()"
_FEEDBACKS = {
    "identity": {"uplink": "identity()"},
    "ef": {"uplink": _TOPK, "feedback": "ef"},
    "ef21": {"uplink": _TOPK, "feedback": "ef21"},
}
_PARTICIPATIONS = {
    "all": {"fraction-train": 1.0, "num-rounds": 150},
    "sampled": {"fraction-train": 0.25, "num-rounds": 300},
}

_COMMON = {
    "dataset": "fashion-mnist",
    "model": "cnn",
    "train-samples": 12000,
    "alpha": 0.3,
    "fraction-evaluate": 0.05,
    "evaluate-every": 3,
    "local-epochs": 1,
    "batch-size": 32,
    "lr": 0.05,
    "precision": "bfloat16",
    "downlink": "identity()",  # unless an experiment compares downlinks
}

FASHION = Experiment(
    description="ef against ef21, with all or a quarter of 40 clients (hours)",
    num_clients=40,
    common=_COMMON,
    settings={
        f"{feedback}-{participation}": changes | share
        for participation, share in _PARTICIPATIONS.items()
        for feedback, changes in _FEEDBACKS.items()
    },
    seeds=(0, 1),
)

#: One compressor of each family, with error feedback and full participation.
FASHION_METHODS = Experiment(
    description="six compressors on a CNN of 1.5 million weights",
    num_clients=40,
    common=_COMMON | {"num-rounds": 60, "feedback": "ef"},
    settings={
        "identity": {"uplink": "identity()"},
        "importance": {"uplink": "md_weighted_greedy(fraction=0.05) >> natural()"},
        "sparse-dithering": {"uplink": "sparse_dithering(nu=0.1)"},
        "powersgd": {"uplink": "powersgd(rank=16) >> ecsq(nmse=0.01)"},
        "eden": {"uplink": "eden_contractive(bits=1)"},
        "budget": {"uplink": "budget(bytes=100000)"},
        "sketch": {"uplink": "sketch(fraction=0.01, capacity=0.33)"},
    },
)

_SERVERS: Mapping[str, dict[str, Any]] = {
    "fedavg": {"strategy": "fedavg"},
    "fedadam": {"strategy": "fedadam", "server-lr": 0.01},
}
_DOWNLINKS: Mapping[str, dict[str, Any]] = {
    "whole": {"downlink": "identity()"},
    "ecsq": {"downlink": "ecsq(nmse=0.2)"},
    "ecsq-fine": {"downlink": "ecsq(nmse=0.05)"},
    "budget": {"downlink": "budget(bytes=250000)"},
}

#: Uplink and downlink compression with 10% participation. Each client participates
#: about 30 times, and receives the complete model the first time.
FASHION_DOWNLINK = Experiment(
    description="downlink compressors with FedAvg and FedAdam",
    num_clients=40,
    common=_COMMON
    | {
        "fraction-train": 0.1,
        "num-rounds": 300,
        "evaluate-every": 5,
        "lr-end-factor": 0.01,
        "uplink": _TOPK,
        "feedback": "ef",
    },
    settings={
        f"{server}-{downlink}": changes | link_changes
        for downlink, link_changes in _DOWNLINKS.items()
        for server, changes in _SERVERS.items()
    },
)

_PARTIAL_PARTICIPATIONS = {
    "tenth": {"fraction-train": 0.1, "num-rounds": 750, "evaluate-every": 10},
    "quarter": {"fraction-train": 0.25, "num-rounds": 300, "evaluate-every": 4},
}
_FEEDBACK_METHODS: Mapping[str, dict[str, Any]] = {
    "fedavg": {"uplink": "none"},
    "ef": {"uplink": _TOPK, "feedback": "ef"},
    "ef-wide": {"uplink": "topk(fraction=0.05) >> natural()", "feedback": "ef"},
    "ef-waterfill": {"uplink": "waterfill(ratio=0.01)", "feedback": "ef"},
    "ef21-responders": {"uplink": _TOPK, "feedback": "ef21", "memory": "per-node"},
    "ef21-scaled": {"uplink": _TOPK, "feedback": "ef21"},
    # DIANA needs an unbiased compressor; this fraction gives a similar message size.
    "diana": {
        "uplink": "randk(fraction=0.025) >> natural_stochastic()",
        "feedback": "diana",
    },
    "plain": {"uplink": _TOPK, "feedback": "plain"},
}

#: Error-feedback methods under partial participation. The network is small (101,770
#: parameters), so that each client can participate 75 times, with three seeds.
FASHION_PARTICIPATION = Experiment(
    description="error-feedback methods under partial participation",
    num_clients=40,
    common=_COMMON | {"model": "mlp", "precision": "float32"},
    settings={
        f"{memory}-{share}": changes | rounds
        for share, rounds in _PARTIAL_PARTICIPATIONS.items()
        for memory, changes in _FEEDBACK_METHODS.items()
    },
    seeds=(0, 1, 2),
)

_STRATEGIES: Mapping[str, dict[str, Any]] = {
    "fedavg": {"strategy": "fedavg", "fraction-train": 0.1, "num-rounds": 40},
    "fedbuff": {"strategy": "fedbuff", "num-rounds": 80},
}
_MESSAGES: Mapping[str, dict[str, Any]] = {
    "plain": {"uplink": "identity()"},  # samples the same clients as the other rows
    "compressed": {},
    "both-ways": {"downlink": "true"},
}

#: Synchronous FedAvg against asynchronous FedBuff, with stragglers and slow links. Ten
#: clients train at a time, and both strategies run the same number of local training
#: jobs.
FASHION_UNEQUAL = Experiment(
    description="FedAvg against FedBuff, with stragglers",
    num_clients=100,
    common=_COMMON
    | {
        "model": "mlp",
        "precision": "float32",
        "train-samples": 0,
        "size-skew": 1.0,
        "fraction-evaluate": 0.0,
        "evaluate-every": 1,
        "client-speed": 100.0,
        "mbit-up": 1.0,
        "mbit-down": 5.0,
    },
    settings={
        f"{strategy}-{messages}": changes | link_changes
        for strategy, changes in _STRATEGIES.items()
        for messages, link_changes in _MESSAGES.items()
    },
    seeds=(0, 1, 2),
)

#: The default uplink and a custom downlink against plain Flower on slow links: accuracy
#: by time and by traffic. ``start-seconds`` is the overhead of a deployed round, in
#: addition to training and transfers.
FASHION_LINES = Experiment(
    description="a custom downlink and the default uplink, on slow links",
    num_clients=4,
    common={
        "dataset": "fashion-mnist",
        "model": "cnn",
        "train-samples": 12000,
        "fraction-evaluate": 0.0,
        "evaluate-every": 3,
        "local-steps": 20,
        "batch-size": 32,
        "lr": 0.05,
        "num-rounds": 36,
        "client-speed": 640.0,
        "speed-spread": 1.0,
        "start-seconds": 12.0,
        "mbit-up": 5.0,
        "mbit-down": 20.0,
    },
    settings={
        "plain Flower": {"uplink": "none"},
        "with fl-lowrank": {"downlink": "waterfill(ratio=0.01, nmse=0.5)"},
    },
)
