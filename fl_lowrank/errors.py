"""The exceptions and the logger of fl-lowrank.

::

    CompressionError
    ├── WireError           received bytes are malformed or corrupted
    │   ├── VersionError    a format version that this release cannot read
    │   └── SketchError     a sketch with too few cells for what was added to it
    ├── SpecError           an invalid spec string
    ├── SettingError        a setting out of range, or conflicting settings
    │   └── MissingPackageError    an optional dependency is not installed
    ├── InputError          a tensor that cannot be compressed (NaN, dtype, shape)
    └── ProtocolError       client and server are out of sync
        └── DivergenceError    NaN, infinite or huge values; also an InputError

Most messages begin with the setting or component concerned, and state what was expected
and what was found. Where the remedy does not follow from that, they also suggest one.
All of these exceptions are subclasses of ``ValueError``.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from logging import WARNING, getLogger
from numbers import Real

_LOGGER = getLogger("flwr")
#: Log to Flower's logger; this works even if Flower is not installed.
log = _LOGGER.log


@contextmanager
def quiet(level: int = WARNING) -> Iterator[None]:
    """Suppress log messages below ``level``, such as Flower's lines for each round."""
    before = _LOGGER.level
    _LOGGER.setLevel(level)
    try:
        yield
    finally:
        _LOGGER.setLevel(before)


class CompressionError(ValueError):
    """Base class of all exceptions of this package."""


class WireError(CompressionError):
    """Received bytes are malformed, truncated or corrupted."""


class VersionError(WireError):
    """Received bytes have a format version that this release cannot read."""


class SketchError(WireError):
    """A sketch holds more entries than can be recovered from its cells.

    Attributes
    ----------
    unpeeled : int
        Number of entries that cannot be recovered.
    union : int
        Number of entries in the sketch.
    cells : int
        Number of cells in the sketch.
    """

    def __init__(
        self, message: str, *, unpeeled: int = 0, union: int = 0, cells: int = 0
    ) -> None:
        super().__init__(message)
        self.unpeeled = unpeeled
        self.union = union
        self.cells = cells


class SpecError(CompressionError):
    """A spec string, such as ``"topk(fraction=0.01)"``, is invalid."""


class SettingError(CompressionError):
    """A setting is out of range or conflicts with another setting."""


class MissingPackageError(SettingError, ImportError):
    """A setting requires an optional package that is not installed."""


class InputError(CompressionError):
    """A tensor cannot be compressed, for example because it contains NaN."""


class ProtocolError(CompressionError):
    """A message does not match the protocol state of its receiver."""


class DivergenceError(InputError, ProtocolError):
    """Values are NaN, infinite or huge: a client cannot send them, or a server refuses.

    The cause is the app's training, so such an error never ends a federated run.
    """


def require_kind(who: str, value: object, kind: type, example: str) -> None:
    """Raise `SettingError`, citing ``example``, unless ``value`` is a ``kind``."""
    if not isinstance(value, kind):
        msg = (
            f"{who}: expected a {kind.__name__}, such as {example}, found a "
            f"{type(value).__name__}"
        )
        raise SettingError(msg)


def require_at_least(who: str, setting: str, value: object, least: float) -> None:
    """Raise `SettingError` unless ``value`` is a number of at least ``least``."""
    if not (isinstance(value, Real) and float(value) >= least):
        msg = f"{who}: expected {setting} of at least {least:g}, found {value!r}"
        raise SettingError(msg)
