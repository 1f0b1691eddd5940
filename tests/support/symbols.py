"""Sample symbols and streams for the tests of the entropy coders."""

from collections.abc import Callable

import numpy as np
import torch
from numpy.typing import NDArray

from fl_lowrank.codecs.packed_symbols import (
    PackedSymbols,
)


def integers(found: PackedSymbols | torch.Tensor) -> torch.Tensor:
    return found if isinstance(found, torch.Tensor) else found.integers()


Sampler = Callable[[np.random.Generator, int], NDArray[np.float64]]
# Every stream spans fewer than 256 values.
EIGHT_BIT_STREAMS: dict[str, Sampler] = {
    **{
        f"gauss {sigma}": lambda rng, d, s=sigma: np.rint(rng.normal(0, s, d))
        for sigma in (0.1, 0.3, 1, 5, 20)
    },
    **{
        f"laplace {scale}": lambda rng, d, s=scale: np.rint(rng.laplace(0, s, d)).clip(
            -127, 127
        )
        for scale in (0.2, 1, 12)
    },
    **{
        f"geometric {p}": lambda rng, d, p=p: rng.geometric(p, d).clip(max=250)
        for p in (0.9, 0.5, 0.1)
    },
    "pareto": lambda rng, d: np.floor(rng.pareto(1, d) + 1).clip(max=255),
    "student": lambda rng, d: np.rint(5 * rng.standard_t(3, d)).clip(-128, 127),
    "heavier student": lambda rng, d: np.rint(3 * rng.standard_t(1.5, d)).clip(
        -128, 127
    ),
    "zipf": lambda rng, d: rng.zipf(1.5, d).clip(max=255),
    "uniform": lambda rng, d: rng.integers(0, 256, d),
    "odd": lambda rng, d: 2 * rng.integers(0, 128, d) + 1,
    "far pair": lambda rng, d: 255 * rng.integers(0, 2, d),
    "two bells": lambda rng, d: np.rint(rng.normal(0, 3, d)) + rng.choice([-60, 60], d),
    "spike and bell": lambda rng, d: np.where(
        rng.random(d) < 0.5, 0, np.rint(rng.normal(0, 20, d))
    ),
    "sparse signs": lambda rng, d: rng.choice([-1, 0, 1], d, p=[0.001, 0.998, 0.001]),
}
