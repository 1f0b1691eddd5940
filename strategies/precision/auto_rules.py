"""Resolves ``auto`` in the settings ``uplink`` and ``downlink``.

The server does so, and clients get an ordinary spec string.
"""

from functools import lru_cache

from fl_lowrank.errors import SettingError
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.parsing.rules import resolve_auto
from fl_lowrank.parsing.scheduled import Scheduled, parse_scheduled


@lru_cache(maxsize=8)
def parse_auto(text: str, default: str) -> Scheduled | None:
    """Parse a setting with ``default`` in place of ``auto``; None if it has no such.

    Raises
    ------
    SettingError
        If a later rule would take the quantization step that ``auto`` depends on.
    """
    resolved = resolve_auto(text, default)
    if resolved is None:
        return None
    spec, own = parse_scheduled(resolved), parse_scheduled(default)
    needed, found = (ModelCodec(x.texts[-1]).shared_compressor for x in (own, spec))
    if needed is not None and found != needed:
        msg = (
            "Compressed: expected no waterfill rule after the last auto, found "
            f"{text!r}; only the last waterfill follows the server's step, so put the "
            "rule with auto last"
        )
        raise SettingError(msg)
    return spec
