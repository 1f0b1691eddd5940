"""The limit on the bits per entry that the default uplink spends on its error target.

The updates of a large model are mostly noise, which a tight error target would send at
three or four bits per entry. With error feedback, the rest can wait for a later round.
"""

#: The limit never raises the error beyond this, the default uplink's last target.
MAX_LIMITED_NMSE = 0.3
#: Smaller messages are cheap, so small models keep their precision.
MIN_LIMIT_BYTES = 128_000
#: The accepted sizes, as fractions of the limit. A size jumps where a matrix starts to
#: send entries, so a narrower band would make large models encode several times.
_NEAR_LIMIT = 0.9
_ABOVE_LIMIT = 1.11


def compute_byte_limit(max_bits: float, numel: int) -> float | None:
    """Return the limit for entries that share a step; None if they are too few."""
    if numel <= MIN_LIMIT_BYTES:  # no default error target needs a byte per entry
        return None
    return max(max_bits * numel / 8.0, MIN_LIMIT_BYTES)


def compute_accepted_sizes(limit: float) -> tuple[float, float]:
    """Return the smallest and the largest size that count as being at a limit."""
    return _NEAR_LIMIT * limit, _ABOVE_LIMIT * limit
