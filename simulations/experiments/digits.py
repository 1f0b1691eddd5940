"""The default task: handwritten digits, 20 clients, small enough for two cores.

The clients have non-IID data (Dirichlet(0.5) labels, 34 to 273 samples each) and train
a convolutional network with 55,018 parameters. The task is the default run config in
pyproject.toml, with the default compression of `Compressed`.
"""

from .experiment import Experiment

DIGITS = Experiment(
    description="20 clients train a small CNN on digits", num_clients=20
)

DIGITS_COMPARE = Experiment(
    description="the same with and without compression, on three seeds",
    num_clients=20,
    settings={"identity": {"uplink": "identity()"}, "default": {}},
    seeds=(0, 1, 2),
)
