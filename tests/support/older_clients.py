"""Mods that behave like the clients of earlier releases."""

from __future__ import annotations

from dataclasses import replace

from flwr.app import Context, Message

from fl_lowrank.clients import CompressionMod
from fl_lowrank.compat.specs import BEFORE_NMSE, BEFORE_WATERFILL
from fl_lowrank.flower.internals import ClientAppCallable
from fl_lowrank.wire.requests import REQUEST_KEY, Request


class FirstRelease(CompressionMod):
    """Acts like the first release, which reads options as patterns matching nothing."""

    def __call__(
        self, message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        for config in message.content.config_records.values():
            if REQUEST_KEY in config:
                config[REQUEST_KEY] = self._known(config[REQUEST_KEY])
        reply = super().__call__(message, context, call_next)
        if not reply.has_error():
            reply.content.config_records.get(REQUEST_KEY, {}).pop("format", None)
        return reply

    @staticmethod
    def _known(data: bytes) -> bytes:
        """Remove the parts of a request that the first release ignores."""
        request = replace(Request.unpack(data), protocol_version=1)
        options = {"personal": (), "metrics_only": False}
        if "waterfill" in request.codec:
            options |= {"codec": BEFORE_WATERFILL, "step": 0.0}
        return replace(request, zero_step=False, **options).pack()


class ThirdRelease(CompressionMod):
    """Acts like the third release, whose `Waterfill` has only a size target."""

    def __call__(
        self, message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        for config in message.content.config_records.values():
            if REQUEST_KEY in config:
                request = Request.unpack(config[REQUEST_KEY])
                if "nmse" in request.codec:
                    assert BEFORE_NMSE.encode() in config[REQUEST_KEY]
                    request = replace(request, codec=BEFORE_NMSE, relative_step=0.0)
                config[REQUEST_KEY] = request.pack()
        return super().__call__(message, context, call_next)
