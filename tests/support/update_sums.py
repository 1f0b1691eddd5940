"""Validates the bytes of one update for an `UpdateSum`."""

from fl_lowrank.model.compressed_sum import ParsedUpdate, UpdateSum
from fl_lowrank.model.reading import split_update


def parse_update(sums: UpdateSum, data: bytes) -> ParsedUpdate:
    """Return the update of the sum's whole layout; raise if the bytes are invalid."""
    (parsed,) = sums.parse_updates([split_update(data, sums._layout)])
    if isinstance(parsed, Exception):
        raise parsed
    return parsed
