"""The tighter error target of a client that may never deliver its residual.

The server knows how long a client has been absent, and tightens the request itself.
Only the client knows whether it still has a residual. If it has none, it tightens the
request in the same way, to `Request.stateless_nmse`.
"""

from __future__ import annotations

from dataclasses import replace

from ..model.codec import ModelCodec
from ..wire.requests import Request


def tighten_request(request: Request, nmse: float) -> Request:
    """Return a request with an error target of at most ``nmse``, and no bit limit.

    The shared step belongs to the relaxed target, so the client searches for its own.
    """
    return replace(
        request,
        codec=str(ModelCodec(request.codec).with_error_limit(nmse)),
        default_nmse=min(request.default_nmse, nmse),
        relative_step=0.0,
        size_factor=0.0,
        max_bits=0.0,
        follows_absence=True,
    )
