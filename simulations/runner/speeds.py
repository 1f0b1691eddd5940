"""Simulated training times of clients with heterogeneous speeds."""

import math

from fl_lowrank.rng import stream

from ..config import Settings
from ..data import partition_dataset

#: Width, in standard deviations, of the central 90% of a normal distribution.
_DEVIATIONS = 3.29


def training_seconds(settings: Settings, num_clients: int) -> list[float]:
    """Return each client's training time: samples / speed, plus a fixed overhead.

    Speeds are log-normally distributed, to model devices of several generations.
    """
    spread = math.log(settings.speed_spread) / _DEVIATIONS
    draws = stream(settings.seed, "speeds").normal(num_clients).tolist()
    speeds = [settings.client_speed * math.exp(spread * x) for x in draws]
    if settings.local_steps:
        counts = [settings.local_steps * settings.batch_size] * num_clients
    else:
        parts = partition_dataset(settings.partitioning, num_clients)
        counts = [settings.local_epochs * len(part) for part in parts]
    return [
        settings.start_seconds + count / speed
        for count, speed in zip(counts, speeds, strict=True)
    ]
