"""The predefined experiments, each a table of run configs."""

from .device_limits import DEVICE_LIMITS
from .digits import DIGITS, DIGITS_COMPARE
from .experiment import Experiment, Run
from .families import FAMILIES, FAMILIES_LONG
from .fashion import (
    FASHION,
    FASHION_DOWNLINK,
    FASHION_LINES,
    FASHION_METHODS,
    FASHION_PARTICIPATION,
    FASHION_UNEQUAL,
)
from .shakespeare import SHAKESPEARE
from .tradeoff import TRADEOFF
from .whole_runs import CIFAR, CIFAR_RESNET, NIID_BENCH

EXPERIMENTS = {
    "digits": DIGITS,
    "digits-compare": DIGITS_COMPARE,
    "families": FAMILIES,
    "families-long": FAMILIES_LONG,
    "tradeoff": TRADEOFF,
    "device-limits": DEVICE_LIMITS,
    "niid-bench": NIID_BENCH,
    "cifar": CIFAR,
    "cifar-resnet": CIFAR_RESNET,
    "fashion": FASHION,
    "fashion-methods": FASHION_METHODS,
    "fashion-downlink": FASHION_DOWNLINK,
    "fashion-participation": FASHION_PARTICIPATION,
    "fashion-unequal": FASHION_UNEQUAL,
    "fashion-lines": FASHION_LINES,
    "shakespeare": SHAKESPEARE,
}

__all__ = ["EXPERIMENTS", "Experiment", "Run"]
