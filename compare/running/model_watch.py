"""`ModelWatch`: tells whether training changes the global model of a run."""

import zlib
from collections.abc import Iterable, Sequence

from flwr.app import Message

#: The length and the checksum of an array's bytes.
type Fingerprint = tuple[int, int]


def list_arrays(message: Message) -> list[bytes]:
    """Return the bytes of each array in a message."""
    records = message.content.array_records.values() if message.has_content() else ()
    return [array.data for record in records for array in record.values()]


def take_fingerprints(arrays: Iterable[bytes]) -> list[Fingerprint]:
    """Return what identifies each array."""
    return [(len(data), zlib.crc32(data)) for data in arrays]


class ModelWatch:
    """Compares the server's arrays with those that clients have first trained.

    These arrays count as a global model if clients return arrays of their sizes.
    """

    def __init__(self) -> None:
        self._initial: set[Fingerprint] = set()
        self._seen: set[Fingerprint] = set()
        self._returned_sizes: set[int] = set()
        self._is_echoed = True
        self._could_change = False

    def add_model(self, arrays: Sequence[Fingerprint], *, is_aggregated: bool) -> None:
        """Note arrays that the server sends or evaluates, perhaps after a round."""
        self._seen.update(arrays)
        if not self._returned_sizes:
            self._initial.update(arrays)
        elif arrays and is_aggregated:
            self._could_change = True

    def add_training_reply(self, arrays: Sequence[Fingerprint]) -> None:
        """Note arrays that a client has returned from training."""
        self._returned_sizes.update(size for size, _ in arrays)
        self._is_echoed &= self._seen.issuperset(arrays)

    @property
    def is_constant(self) -> bool:
        """Whether a global model is known to have stayed the same, up to rounding."""
        if not any(size in self._returned_sizes for size, _ in self._initial):
            return False
        # If clients return what they have received, only the mean's rounding differs.
        return self._is_echoed or (self._could_change and self._seen == self._initial)
