"""Data as the user has saved them, and the RAM that reading them takes."""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ...errors import SimulationError

type Array = NDArray[Any]
FLOAT32_BYTES = 4
#: The usual names of the two sets, in order of preference.
TRAIN_NAMES = ("train", "training")
TEST_NAMES = ("test", "testing", "val", "valid", "validation")
LOADING_ADVICE = (
    "For another format or a folder, write a loading function, as in fl-lowrank's "
    "docs/how-to/own-data.md#a-folder-of-images."
)
LOCAL_TABLE_ERROR = (
    "a table cannot be used with partition='local', since each site would encode its "
    "columns differently; write a loading function that uses the same columns, "
    "categories and statistics at all sites, as described in fl-lowrank's "
    "docs/how-to/own-data.md#a-loading-function."
)


class Role(Enum):
    """What a dataset is read for. If only one set is read, it stands for both sets."""

    #: The training set is partitioned among the clients, and the server tests.
    PARTITIONED = auto()
    #: The server of the local partition, which needs no training set.
    SERVER = auto()
    #: A node of the local partition, which needs no test set and only one class.
    SITE = auto()


@dataclass(frozen=True)
class Split:
    """The training set or the test set, before any conversion.

    `name` stands for the set in messages. `has_tensors` says that the samples were
    PyTorch tensors, and `is_bfloat16` that they had this dtype, which NumPy lacks.
    """

    name: str
    samples: Array
    labels: Array
    has_tensors: bool = False
    is_bfloat16: bool = False

    def __post_init__(self) -> None:
        if not self.samples.ndim or not self.samples.size:
            raise SimulationError(f"expected samples in the {self.name}, found none.")
        if self.samples.shape[:1] != self.labels.shape[:1]:
            raise SimulationError(
                f"the {self.name} has unequal lengths: expected a label for each of "
                f"{len(self.samples)} samples, found labels of shape "
                f"{self.labels.shape}."
            )


class RamBudget:
    """Counts the RAM for a dataset's arrays before they are read."""

    def __init__(self) -> None:
        # That needs psutil, and `require_packages` has not run when this is imported.
        from fl_lowrank.runtime.memory import count_available_bytes

        self._available = count_available_bytes()
        self._needed = 0

    def reserve(
        self, num_values: int, dtype: np.dtype[Any], num_copies: int = 1
    ) -> None:
        """Count values and any float32 copy; raise if they exceed the free RAM."""
        self._needed += num_values * dtype.itemsize * num_copies
        if dtype != np.float32:
            self._needed += num_values * FLOAT32_BYTES
        if self._needed > self._available:
            raise SimulationError(
                f"reading the samples takes at least {self._needed / 1e9:,.1f} GB of "
                f"RAM, but {self._available / 1e9:,.1f} GB are available; supply fewer "
                "or smaller samples, since all are held in memory."
            )
