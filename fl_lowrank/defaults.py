"""The default compressors of the uplink and the downlink, and the default timeout.

Error feedback delivers the compression error in later rounds, so a compressed run lags
behind the uncompressed one by a fraction of a round. The lag shows most in the first
rounds, so the error targets start tight and relax, for a model of any size.

A server optimizer amplifies an undelivered error, in late rounds as much as in early
ones: momentum by up to ``1 / (1 - momentum)``, and FedAdam and its relatives by up to
``eta / tau``. The defaults for such strategies therefore never relax. Neither does the
uplink without error feedback, or that of a client which rarely returns.

After any change of these values, ``python -m benchmarks`` measures them again.
"""

import math
from typing import Any, NamedTuple, Self

from .errors import SettingError
from .parsing import values
from .types import Compressor

#: 1% of the model's bytes (100x), or more where the error target needs them.
DEFAULT_UPLINK = "waterfill(ratio=0.01, nmse=exponential(0.003, 0.3, rounds=20))"
#: The bits per entry that a large model spends on that target, once it has a residual.
DEFAULT_UPLINK_BITS = 1.0
#: The step follows the model's change, and is at most twice the delta. The smallest
#: size matters where a few large entries, such as counters, dominate both.
DEFAULT_DOWNLINK = (
    "waterfill(ratio=0.01, overall=2.0, updates=exponential(0.5, 1.6, rounds=12))"
)
#: The defaults for strategies with a server optimizer; the uplink saves at most 40x.
MOMENTUM_UPLINK = "waterfill(ratio=0.025, nmse=0.02)"
MOMENTUM_DOWNLINK = "waterfill(ratio=0.02, overall=2.0, updates=1.0)"
#: The preset "precise", which also replaces the others if there are control variates.
#: It has the default's size targets, which can be stricter than its error targets.
PRECISE_UPLINK = "waterfill(ratio=0.01, nmse=0.001)"
PRECISE_DOWNLINK = "waterfill(ratio=0.01, overall=0.5, updates=0.1)"
_PRECISE_WITH_MOMENTUM = (
    "waterfill(ratio=0.025, nmse=0.001)",
    "waterfill(ratio=0.02, overall=0.5, updates=0.1)",
)
#: Selects the default downlink, unless the model is tiny or the uplink is lossless.
AUTO = "auto"
#: Seconds after which a request expires if the app sets no timeout.
DEFAULT_TIMEOUT = 86_400.0
#: A client that has been absent for more rounds may never deliver its next residual.
#: A new client, and one that has lost its state, count as absent since the first round.
MAX_ABSENCE = 10
#: The size target of 1% is multiplied by the rounds between a client's updates, but at
#: most by this number. A target of 4% still compresses the uplink 25-fold.
MAX_COUNTED_ABSENCE = 4
#: The size target of a small model, in bytes. Flower's own overhead would hide any
#: further saving.
SIZE_FLOOR = 4000
#: The size floor asks for at most this fraction of a model's bytes.
MAX_FLOOR_RATIO = 0.25
#: "auto" is lossless for a model in float64 with at most so many entries.
MAX_SMALL_ENTRIES = 32_768


class SpecPair(NamedTuple):
    """The spec strings of both directions."""

    uplink: str
    downlink: str


class Protections(NamedTuple):
    """How a preset keeps errors small where they would do harm.

    Attributes
    ----------
    with_server_optimizer, with_variates : SpecPair
        What replaces the preset's spec strings with such a strategy, and once the
        messages have shown control variates.
    uplink_without_feedback : str
        What replaces its uplink if no residual delivers an error later.
    absence_nmse : float
        The largest error target of a client that has long been absent, or has no state.
    max_bits : float
        The bits per entry that a large model spends on the error target; 0 for any.
    refinement_floor : str, optional
        An uplink whose error target a refined update need not undercut.
    switched_on, switched_on_with_optimizer : str
        What ``downlink=True`` selects, which is never coarser than `DEFAULT_DOWNLINK`.
    is_strict : bool
        Whether the preset forgoes every adaptation that could make it coarser.
    window_nmse : float
        The error target of masked updates under secure aggregation; 0 for all bits.
    start_factor : float
        Multiplies the error limit of a client's first copy of an array.
    refines_frozen : bool
        Whether an array that training does not change becomes nearly exact.
    scales_with_absence : bool
        Whether the uplink's size target is multiplied by the clients' mean absence.
        What an update omits arrives that many rounds later.
    max_encoded_bytes : float
        Limits a model's size times its recipients, if each is to have its own
        reference. Beyond it, the encodings take longer than their smaller deltas save.
    size_floor : int
        The bytes to which a small model's size targets rise; 0 for no such floor.
    """

    with_server_optimizer: SpecPair = SpecPair(MOMENTUM_UPLINK, MOMENTUM_DOWNLINK)
    with_variates: SpecPair = SpecPair(PRECISE_UPLINK, PRECISE_DOWNLINK)
    uplink_without_feedback: str = MOMENTUM_UPLINK
    absence_nmse: float = 0.02
    max_bits: float = 0.0
    refinement_floor: str | None = None
    switched_on: str = DEFAULT_DOWNLINK
    switched_on_with_optimizer: str = (
        "waterfill(ratio=0.02, overall=2.0, updates=exponential(0.5, 1.0, rounds=8))"
    )
    is_strict: bool = False
    window_nmse: float = 0.01
    start_factor: float = 1.0
    refines_frozen: bool = True
    scales_with_absence: bool = False
    max_encoded_bytes: float = 64e6
    size_floor: int = 0


class Preset(SpecPair):
    """What ``"auto"`` stands for. It unpacks into its two spec strings."""

    protections = Protections()

    def __new__(cls, uplink: str, downlink: str, **protections: Any) -> Self:
        """Create a preset; the keyword arguments are those of `Protections`."""
        self = super().__new__(cls, uplink, downlink)
        self.protections = Protections(**protections)
        return self

    def with_specs(self, uplink: str, downlink: str, **changes: Any) -> Preset:
        """Return the preset with other spec strings, and changes to its protections.

        The bit limit, both floors and the scaling with absences were chosen for the
        former spec strings, and so end.
        """
        kept = self.protections._replace(
            max_bits=0.0, refinement_floor=None, scales_with_absence=False, size_floor=0
        )
        return Preset(uplink, downlink, **kept._asdict() | changes)


#: The values of the setting ``preset``. Only "compact" keeps relaxing after round 20: a
#: downlink step of 3.5 updates already raises the worst client's loss by up to 2%.
#: A server optimizer overrides the first two: with smaller messages, a short run with
#: momentum loses three to four points. Nothing makes "precise" coarser.
PRESETS = {
    "default": Preset(
        DEFAULT_UPLINK,
        DEFAULT_DOWNLINK,
        max_bits=DEFAULT_UPLINK_BITS,
        scales_with_absence=True,
        size_floor=SIZE_FLOOR,
    ),
    "compact": Preset(
        "waterfill(ratio=steps(0.01, at=10, then=0.005), "
        "nmse=linear(0.33, 0.65, rounds=25, begin=10))",
        "waterfill(ratio=0.005, overall=linear(2.5, 4.0, rounds=30), "
        "updates=exponential(1.2, 8.0, rounds=25))",
        absence_nmse=0.1,
        refinement_floor=DEFAULT_UPLINK,
        window_nmse=0.1,
        refines_frozen=False,
        max_encoded_bytes=math.inf,
    ),
    "precise": Preset(
        PRECISE_UPLINK,
        PRECISE_DOWNLINK,
        with_server_optimizer=SpecPair(*_PRECISE_WITH_MOMENTUM),
        uplink_without_feedback=_PRECISE_WITH_MOMENTUM[0],
        switched_on=PRECISE_DOWNLINK,
        switched_on_with_optimizer=_PRECISE_WITH_MOMENTUM[1],
        is_strict=True,
        window_nmse=0.001,
        start_factor=0.1,
        scales_with_absence=True,
        size_floor=SIZE_FLOOR,
    ),
}


def is_auto(setting: object) -> bool:
    """Return whether a setting is ``"auto"``, in any case and with any padding."""
    return isinstance(setting, str) and setting.strip().lower() == AUTO


def selects_default_downlink(value: object) -> bool:
    """Return whether a ``downlink`` setting is True, also as a string."""
    return _read_switch(value) is True


def resolve_downlink_setting(
    value: str | Compressor | bool | None,
) -> str | Compressor | None:
    """Return the compressor that a ``downlink`` setting names; None for no compression.

    True stands for `DEFAULT_DOWNLINK` and False for None, also as strings.
    """
    if value is None or isinstance(value, Compressor):
        return value
    is_on = _read_switch(value)
    if is_on is not None:
        return DEFAULT_DOWNLINK if is_on else None
    return None if values.is_none(str(value)) else str(value)


def _read_switch(value: object) -> bool | None:
    """Return a ``downlink`` setting as True or False; None if it is neither."""
    try:
        return values.parse_bool("downlink", "downlink", value)
    except SettingError:
        return None
