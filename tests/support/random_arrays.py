"""Seeded random arrays for the tests of array plans."""

import numpy as np


def noise(step: int, shape: tuple[int, ...], size: float = 1.0) -> np.ndarray:
    drawn = np.random.default_rng(step).normal(size=shape) * size
    return drawn.astype(np.float32)
