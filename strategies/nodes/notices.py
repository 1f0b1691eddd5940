"""Tells a device why it is excluded, since only its owner can change its limits.

The notice is a registration request, which the mod answers without calling the app.
"""

import time
from dataclasses import replace

from fl_lowrank.feedback_state.server import REQUEST_TEMPLATE
from fl_lowrank.limits import DOWNLOAD_KEY, UPLOAD_KEY
from fl_lowrank.wire.requests import HELLO

from .exclusions import Exclusion

#: The longest wait for the answers, where a notice cannot be sent without waiting.
NOTICE_SECONDS = 30.0


def pack_notice(exclusion: Exclusion, run_id: bytes) -> bytes:
    """Return the request with the reason, and with the limits to set."""
    pairs = zip((UPLOAD_KEY, DOWNLOAD_KEY), exclusion.advised, strict=True)
    limits = " ".join(f"{key}={size}" for key, size in pairs if size)
    return replace(
        REQUEST_TEMPLATE,
        purpose=HELLO,
        run_id=run_id,
        deadline=time.time() + NOTICE_SECONDS,
        follows_model=True,
        notice=f"{exclusion.reason}. To take part, restart the node with {limits}",
    ).pack()
