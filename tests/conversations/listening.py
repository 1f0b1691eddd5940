"""Record a byte-exact transcript of a run, with a fixed clock and random numbers."""

import hashlib
import random
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import numpy.random  # noqa: F401 - its first import would draw from the seeded `secrets`
from flwr.app import Array

from tests.conversations.legacy import Records
from tests.conversations.trainings import Training

#: Start time of all runs. It must stay ahead of the real clock, which Flower uses.
START = 4_000_000_000.0
#: Metrics whose values are not hashed. Their last bits depend on the PyTorch version
#: (a float64 norm) or on the system's math library (exponential waiting times).
INEXACT_METRICS = frozenset({"consensus_distance", "time"})


class World:
    """A clock that advances only with messages and sleeps, and seeded random numbers.

    The generator is reseeded at each message, so an additional draw does not affect
    later messages.
    """

    def __init__(self) -> None:
        self.now = START
        self.draws = random.Random(START)

    def time(self) -> float:
        return self.now

    def time_ns(self) -> int:
        return int(self.now) * 10**9

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def next_message(self) -> None:
        self.sleep(1.0)
        self.draws.seed(self.now)

    def token_hex(self, size: int) -> str:
        return self.draws.randbytes(size).hex()

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Patch in this clock and generator, and a constant package version."""
        random.seed(0)  # Flower samples nodes with the global generator
        compress = zlib.compress
        with (
            patch("fl_lowrank.__version__", "0"),
            # Builds of zlib compress differently, but store level 0 alike.
            patch("zlib.compress", lambda data, *_: compress(data, 0)),
            patch.multiple(
                "time",
                time=self.time,
                time_ns=self.time_ns,
                monotonic=self.time,
                perf_counter=self.time,
                sleep=self.sleep,
            ),
            patch.multiple(
                "secrets",
                randbits=self.draws.getrandbits,
                token_bytes=self.draws.randbytes,
                token_hex=self.token_hex,
            ),
        ):
            yield


def record_transcript(training: Training) -> list[str]:
    """Return one line for each delivered message, and one for the result."""
    lines = []
    world = World()

    def record(label: str, content: Records) -> None:
        world.next_message()
        lines.append(_line(label, content))

    with world.entered():
        lines.append(_line("result", training.run(record)))
    return lines


def summary(lines: list[str]) -> str:
    """Return the number of messages and a hash of the transcript."""
    digest = hashlib.sha256("\n".join(lines).encode()).hexdigest()
    return f"{len(lines) - 1} messages, {digest[:32]}"


def _line(who: str, records: Records) -> str:
    """Describe records by their size and a hash of their contents."""
    digest, size = hashlib.sha256(), 0
    for name, record in sorted(records.items()):
        for key, value in sorted(record.items()):
            if isinstance(value, Array):
                digest.update(value.data)
                size += len(value.data)
                value = (value.dtype, tuple(value.shape), value.stype)
            elif key in INEXACT_METRICS:
                value = None
            digest.update(repr((name, key, value)).encode())
    return f"{who}: {size} bytes of arrays, {digest.hexdigest()[:16]}"
