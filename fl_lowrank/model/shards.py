"""Splits a model into shards: runs of arrays that are processed together.

Encoding, decoding and summation work on one shard at a time, so the RAM that they need
depends on the size of a shard and not on that of the model. A small model is a single
shard. Sender and receiver need not use the same shard size.

The other shards wait in temporary files, and a GPU holds only the shards in use. The
files have no names, and disappear with their process. If the disk is full, the data
stay in RAM. With another feedback method than ``ef``, a client's temporary files take
one model plus twice the method's state.

docs/how-to/operations.md lists the cases in which shards do not bound the RAM.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from logging import INFO
from time import monotonic

from ..errors import SettingError, log
from ..runtime.parallel import map_in_threads
from ..wire.payloads import Layout, num_bytes

#: Environment variable that overrides `DEFAULT_SHARD_BYTES`.
SHARD_BYTES_VARIABLE = "FL_LOWRANK_SHARD_BYTES"
#: Smaller shards cost more bytes, because each has its own entropy codes.
DEFAULT_SHARD_BYTES = 2**24
#: A shard in progress takes several times its size in RAM. Beyond two threads, a model
#: gets one thread for this many shards, so that they take a fraction of its size.
_SHARDS_PER_THREAD = 16
#: Work that takes longer than this is logged, and again at this interval.
_LOG_INTERVAL_SECONDS = 10.0


def shard_bytes() -> int:
    """Return the largest uncompressed size of a shard of several arrays."""
    return read_size_variable(SHARD_BYTES_VARIABLE, DEFAULT_SHARD_BYTES)


def read_size_variable(name: str, default: int) -> int:
    """Return the number of bytes that an environment variable sets.

    Raises
    ------
    SettingError
        If the environment variable is not a positive integer.
    """
    text = os.environ.get(name, "").strip()
    if not text:
        return default
    if not text.isdecimal() or not int(text):
        msg = (
            f"{name}: expected a positive number of bytes, found "
            f"{text!r}; unset it to use {default}"
        )
        raise SettingError(msg)
    return int(text)


def exceeds_shard(layout: Layout) -> bool:
    """Return whether the arrays together are larger than a shard."""
    return num_bytes(layout) > shard_bytes()


def split_into_shards(names: Iterable[str], layout: Layout) -> list[tuple[str, ...]]:
    """Split names into consecutive shards; a larger array is a shard of its own."""
    shards, size, most = list[list[str]](), 0, shard_bytes()
    for name in names:
        more = layout[name].numel * layout[name].dtype.itemsize
        if not shards or (size and size + more > most):
            shards.append([])
            size = 0
        shards[-1].append(name)
        size += more
    return [tuple(shard) for shard in shards]


def map_shards[Item, Result](
    function: Callable[[Item], Result], items: Iterable[Item], model_bytes: int
) -> Iterator[Result]:
    """Apply a function to the shards of a model, in threads if there are several."""
    if (most := limit_shards_in_progress(model_bytes)) is None:
        return map(function, items)
    return map_in_threads(function, items, shard_bytes(), most)


def limit_shards_in_progress(model_bytes: int) -> int | None:
    """Return how many shards may be in progress at a time; None for a single shard."""
    size = shard_bytes()
    if model_bytes <= size:
        return None
    return max(model_bytes // (_SHARDS_PER_THREAD * size), 2)


class Progress:
    """Counts the finished work on a large model, and logs it if the work takes long.

    Parameters
    ----------
    action : str
        What is being done, such as ``"encoding"``.
    total : int
        Number of parameters to process.
    """

    def __init__(self, action: str, total: int) -> None:
        self._action, self._total, self._done = action, total, 0
        self._begin = self._logged = monotonic()

    def extend(self, count: int) -> None:
        """Add parameters that must be processed again."""
        self._total += count

    def advance(self, count: int) -> None:
        """Record that ``count`` more parameters are done."""
        self._done += count
        now = monotonic()
        if now - self._logged >= _LOG_INTERVAL_SECONDS:
            self._logged = now
            text = "fl-lowrank: %s, %.0f of %.0f million parameters after %.0f s"
            millions = self._done / 1e6, self._total / 1e6
            log(INFO, text, self._action, *millions, now - self._begin)


def track_progress[Result](
    action: str, results: Iterator[Result], counts: Sequence[int]
) -> Iterator[Result]:
    """Yield results, each for a number of parameters, and log the `Progress`."""
    progress = Progress(action, sum(counts))
    for count in counts:
        result = [next(results)]
        progress.advance(count)
        yield result.pop()  # keep no reference to a shard that was yielded
