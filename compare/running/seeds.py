"""The random state that paired runs have in common."""

import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from fl_lowrank.initial_model import restore_generators
from fl_lowrank.runtime.system import call_around_fork

#: Replaces the system's entropy for generators without a seed. Python's global
#: generator cannot do that, since the app may give it one seed on all clients.
entropy = random.Random()


def _advance_entropy() -> None:
    entropy.getrandbits(64)


def _branch_entropy() -> None:
    entropy.seed(entropy.getrandbits(64))


# Otherwise all workers of a data loader would draw the same numbers.
call_around_fork(lambda: None, _advance_entropy, _branch_entropy)


@contextmanager
def restore_entropy() -> Iterator[None]:
    """Undo the draws from `entropy` of a call that only a compressed run makes."""
    state = entropy.getstate()
    try:
        yield
    finally:
        entropy.setstate(state)


@contextmanager
def seed_temporarily(seed: int, *keys: object) -> Iterator[None]:
    """Seed the global generators; restore those of Python, NumPy and PyTorch's CPU."""
    if keys:
        seed = random.Random(repr((seed, *keys))).getrandbits(31)
    numpy_random: Any = np.random  # apps use its legacy generator
    with restore_generators(), restore_entropy():
        entropy.seed(seed)
        random.seed(seed)
        numpy_random.seed(seed)
        has_gpu = torch.cuda.is_available() or torch.backends.mps.is_available()
        (torch if has_gpu else torch.default_generator).manual_seed(seed)  # much faster
        if tensorflow := sys.modules.get("tensorflow"):
            tensorflow.random.set_seed(seed)
        if mlx := sys.modules.get("mlx.core"):
            mlx.random.seed(seed)
        yield
