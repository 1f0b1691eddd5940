"""The rule of both commands for a compressor that error feedback refuses."""

import re

from fl_lowrank import feedback
from fl_lowrank.errors import SettingError
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.model.feedback_setup import configure_feedback
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.wire.payloads import Layout

#: The method with which such a compressor runs, unless the user has chosen one.
NO_FEEDBACK = "plain"
_REFUSAL = re.compile(r'feedback=".*" cannot be used with ')


def is_refusal(error: str) -> bool:
    """Return whether an error, perhaps of another process, is such a refusal."""
    return _REFUSAL.search(error) is not None


def is_refused(spec: str, method: str, layout: Layout) -> bool:
    """Return whether an error-feedback method refuses a spec string for some arrays."""
    codecs = [ModelCodec(text) for text in parse_scheduled(spec).texts]
    try:
        configure_feedback(feedback.named(method), codecs, layout)
    except SettingError:
        return True
    return False


def describe_fallback(uplink: str) -> str:
    """Announce that an uplink runs without error feedback."""
    return f"Error feedback refuses {uplink}, which runs with feedback={NO_FEEDBACK}."
