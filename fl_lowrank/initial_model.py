"""Builds the same initial model on the server and on all clients.

A client imports this module for every message, so PyTorch is imported only in a call.
"""

import random
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import RLock
from typing import Any

import numpy as np

from .errors import SettingError

#: Clients in threads would disturb each other's seeded initialization.
LOADING = RLock()
_numpy: Any = np  # apps use its legacy generator


def build_initial_model[ModelT](
    constructor: Callable[[], ModelT], seed: int = 0
) -> ModelT:
    """Call a model's constructor on the CPU under a fixed seed, and return the model.

    If the server and the clients all build their initial model this way, clients need
    not download it. Clients pass
    ``initial_arrays=lambda: build_initial_model(Net, seed=0)``, and train a model of
    their own, since some layers, such as Keras's dropout, draw their seeds in the
    constructor.

    The global generators of Python, NumPy and PyTorch's CPU are seeded for the call and
    then restored, so clients still differ in their shuffling, dropout and privacy
    noise. Other threads must not draw from these generators meanwhile. With Keras,
    import it before the call, and not within the constructor.

    Parameters
    ----------
    constructor : callable
        Builds or loads the model, and takes no arguments.
    seed : int
        Selects the random weights. The server and all clients need the same one. A
        sweep over seeds must vary it, or every run has the same initial model.

    Examples
    --------
    >>> import torch
    >>> a, b = (build_initial_model(lambda: torch.nn.Linear(4, 2)) for _ in range(2))
    >>> torch.equal(a.weight, b.weight)
    True
    """
    import torch

    if not callable(constructor) or isinstance(constructor, torch.nn.Module):
        msg = (
            "build_initial_model: expected a class or a function that builds the "
            f"model, found an instance of {type(constructor).__name__}; write for "
            "example build_initial_model(Net, seed=0), or "
            "build_initial_model(lambda: Net(10), seed=0)"
        )
        raise SettingError(msg)
    with LOADING, restore_generators(), torch.device("cpu"):
        _create_keras_generator()
        random.seed(seed)
        _numpy.random.seed(seed)
        # torch.manual_seed would also seed the GPUs, even those initialized later.
        torch.default_generator.manual_seed(seed)
        return constructor()


def _create_keras_generator() -> None:
    """Let Keras 3 create its global generator, if the app has imported Keras.

    Keras seeds that generator from Python's ``random`` at the first draw. If a
    constructor made that draw, all clients would have the same noise from then on.
    """
    keras_random = getattr(sys.modules.get("keras"), "random", None)
    if keras_random is not None:
        keras_random.uniform(())


@contextmanager
def restore_generators() -> Iterator[None]:
    """Undo what a block does to the global generators of Python, NumPy and the CPU."""
    import torch

    states = random.getstate(), _numpy.random.get_state(), torch.get_rng_state()
    try:
        yield
    finally:
        random.setstate(states[0])
        _numpy.random.set_state(states[1])
        torch.set_rng_state(states[2])
