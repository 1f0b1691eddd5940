"""Accuracy against a byte limit on half of the clients.

Ten clients train on Fashion-MNIST. The five limited ones alone hold five classes, so a
run without them could not exceed 50% accuracy.
"""

from .experiment import Experiment

DEVICE_LIMITS = Experiment(
    description="byte limits on five of ten clients, which alone hold five classes",
    num_clients=10,
    common={
        "dataset": "fashion-mnist",
        "model": "mlp",
        "partition": "halves",
        "local-steps": 20,
        "batch-size": 32,
        "lr": 0.05,
        "limited-fraction": 0.5,
    },
    settings={"uncompressed": {"uplink": "identity()"}, "no limit": {}}
    | {
        f"{size} bytes": {"upload-limit": size, "download-limit": size}
        for size in (3000, 1500, 600)
    },
)
