"""Lets the server work on several copies of a model at once, within a budget of RAM.

A *job* needs about as much RAM as a few models, as when it compresses one recipient's
delta, or decodes one client's reply.
"""

from collections.abc import Callable, Iterator, Sequence

from ..runtime.memory import count_available_bytes
from ..runtime.parallel import map_in_threads, use_serial_operators
from ..wire.payloads import Layout, num_bytes
from .shards import shard_bytes

#: Jobs on a larger model run one at a time, and keep their tensors in a temporary file.
_MAX_MODEL_BYTES = 2**28
#: Jobs on a smaller model mostly hold the GIL, so threads would slow them down.
_MIN_MODEL_BYTES = 2**22
#: All jobs together take at most so much RAM, and this fraction of what is available.
_MAX_RAM_BYTES = 1.5e9
_RAM_FRACTION = 0.25
#: A job holds its input, and two results while it tries a second encoding.
_MODELS_PER_JOB = 3
#: It also has two shards in progress, and each takes four times its size.
_SHARDS_PER_JOB = 8


def count_jobs_in_ram(layout: Layout) -> int:
    """Return how many jobs on a model may hold their tensors in RAM; 0 if none may."""
    size = num_bytes(layout)
    if size > _MAX_MODEL_BYTES:
        return 0
    if size < _MIN_MODEL_BYTES:
        return 1
    largest = max(t.numel * t.dtype.itemsize for t in layout.values())
    shard = min(max(shard_bytes(), largest), size)
    room = min(_MAX_RAM_BYTES, _RAM_FRACTION * count_available_bytes())
    return int(room // (_MODELS_PER_JOB * size + _SHARDS_PER_JOB * shard))


def map_jobs[Job, Result](
    function: Callable[[Job], Result], jobs: Sequence[Job], layout: Layout
) -> Iterator[Result]:
    """Yield the result of each job on a model, in order.

    The number of threads follows the cores and the free RAM, so no result may depend on
    it. Only the one job on a very large model divides its operators among the cores,
    since nothing else would use them.
    """
    if num_bytes(layout) <= _MAX_MODEL_BYTES:
        function = use_serial_operators()(function)
    most = min(count_jobs_in_ram(layout), len(jobs))
    return map_in_threads(function, jobs, 0, max(most, 1))
