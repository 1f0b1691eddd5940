"""The default compressors of the uplink and the downlink, and the default timeout.

Error feedback delivers the compression error in later rounds, so a compressed run lags
behind the uncompressed one by a fraction of a round. The lag shows most in the first
rounds, so the error targets start tight and relax, for a model of any size.

A server optimizer amplifies an undelivered error, in late rounds as much as in early
ones: momentum by up to ``1 / (1 - momentum)``, and FedAdam and its relatives by up to
``eta / tau``. The defaults for such strategies therefore never relax. Neither does the
uplink without error feedback.

After any change of these values, ``python -m benchmarks`` measures them again.
"""

from __future__ import annotations

from typing import NamedTuple

from .errors import SettingError
from .parsing import values
from .types import Compressor

#: 1% of the model's bytes (100x), or more where the error target needs them.
DEFAULT_UPLINK = "waterfill(ratio=0.01, nmse=exponential(0.003, 0.3, rounds=20))"
#: 2% of the model's bytes (50x), or more while the model changes fast.
DOWNLINK_50X = "waterfill(ratio=0.02, nmse=exponential(0.05, 0.9, rounds=20))"
#: The defaults for strategies with a server optimizer: at most 40x and 33x.
MOMENTUM_UPLINK = "waterfill(ratio=0.025, nmse=0.02)"
MOMENTUM_DOWNLINK = "waterfill(ratio=0.03, nmse=0.2)"
#: The largest error target while the server factors its model again, as by an SVD.
REFACTORED_NMSE = 0.0002
#: Selects the default downlink, unless the model is tiny or the uplink is lossless.
AUTO = "auto"
#: Seconds after which a request expires if the app sets no timeout.
DEFAULT_TIMEOUT = 86_400.0


class Preset(NamedTuple):
    """The spec strings that ``"auto"`` stands for, unless errors must stay small."""

    uplink: str
    downlink: str


#: The values of the setting ``preset``. A server optimizer overrides either: with
#: smaller messages, a short run with momentum loses three to four points.
PRESETS = {
    "default": Preset(DEFAULT_UPLINK, DOWNLINK_50X),
    "compact": Preset(
        "waterfill(ratio=0.005, nmse=0.33)", "waterfill(ratio=0.005, nmse=0.55)"
    ),
}


def resolve_downlink_setting(
    value: str | Compressor | bool | None,
) -> str | Compressor | None:
    """Return the compressor that a ``downlink`` setting names; None for no compression.

    True stands for `DOWNLINK_50X` and False for None, also as strings.
    """
    if value is None or isinstance(value, Compressor):
        return value
    try:
        is_on = values.parse_bool("downlink", "downlink", value)
    except SettingError:
        text = str(value)
        return None if values.is_none(text) else text
    return DOWNLINK_50X if is_on else None
