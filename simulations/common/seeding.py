"""Make code repeatable that draws from the global random number generators."""

import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

from fl_lowrank.flower.internals import is_deployed
from fl_lowrank.initial_model import restore_generators


@contextmanager
def seed_generators(seed: int, device: torch.device | None = None) -> Iterator[None]:
    """Seed Python, NumPy and PyTorch for a block, and then restore the CPU's states.

    Over loopback, the server samples clients from the same generators. With a `device`,
    PyTorch seeds only that device and the CPU, which is much faster.
    """
    with restore_generators():
        random.seed(seed)
        np.random.seed(seed % 2**32)  # noqa: NPY002 - the user's code may draw from it
        if device is None:
            torch.manual_seed(seed)
        else:
            torch.default_generator.manual_seed(seed)
            if device.type == "cuda":  # a process trains on its current GPU
                torch.cuda.manual_seed(seed)
        yield
        if is_deployed():  # a GPU's state is not restored, and may yield secret noise
            torch.seed()


def randomize_generators() -> None:
    """Seed Python, NumPy and PyTorch from the operating system's entropy."""
    random.seed()
    np.random.seed()  # noqa: NPY002 - the user's code may draw from it
    torch.seed()
