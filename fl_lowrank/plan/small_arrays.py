"""Selects the arrays that are so small that sending them exactly costs little.

Such arrays are often no weights at all, but thresholds, priors or statistics.
"""

import math
from collections import Counter
from itertools import accumulate

from ..sampling import Arrays

#: Vectors and other arrays below these sizes are exact when they are first sent. They
#: may be constants, such as the means of an input scaler.
_SMALL_VECTOR = 4096
_SMALL_ARRAY = 256
#: The smallest arrays may add this fraction to the size that a spec string asks for.
_SHARE = 0.05
_TINY_MODEL = 1000  # entries


def is_small(shape: tuple[int, ...]) -> bool:
    """Return whether an array is exact in its first message."""
    size = math.prod(shape)
    is_vector = size in shape  # all other dimensions are 1
    return size < (_SMALL_VECTOR if is_vector else _SMALL_ARRAY)


def is_tiny(model: Arrays) -> bool:
    """Return whether a chosen compressor must be meant for a model's short arrays."""
    return all(n < _TINY_MODEL for n in accumulate(x.size for x in model.values()))


def select_smallest(arrays: Arrays, message_bytes: float) -> set[str]:
    """Return the smallest arrays that together add a few percent to a message.

    Arrays of one size are selected together, since they may depend on each other. All
    were exact in the first message, so their values hold no error of the downlink.
    """
    sizes = {name: x.nbytes for name, x in arrays.items() if is_small(x.shape)}
    left = _SHARE * message_bytes
    for size, count in sorted(Counter(sizes.values()).items()):
        left -= size * count
        if left < 0.0:
            return {name for name in sizes if sizes[name] < size}
    return set(sizes)
