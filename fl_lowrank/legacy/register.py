"""Registers legacy clients, through ``get_properties``.

A client answers with its client key and protocol version, as in the Message API. One
that does not is not wrapped, and takes part uncompressed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

from flwr.app import ConfigRecord, Error, Message, RecordDict
from flwr.common import GetPropertiesIns
from flwr.server.client_proxy import ClientProxy
from flwr.serverapp import Grid

from .. import __version__
from ..downlink.server import Downlink
from ..errors import ProtocolError
from ..flower import internals
from ..flower.internals import SUPERLINK_NODE_ID, ErrorCode
from ..wire.protocol_versions import NEWEST
from ..wire.requests import REFUSAL_KEY, REQUEST_KEY

if TYPE_CHECKING:
    from strategies.run import Run

_NOT_WRAPPED = (
    "the client is not wrapped, so it takes part uncompressed. On the client, write "
    "client = CompressedClient(client), or ClientApp(client_fn, "
    "mods=[CompressionMod()])"
)


def node_id_of(proxy: ClientProxy) -> int:
    """Return a proxy's node ID; gRPC proxies have only a ``cid``, which is hashed."""
    node_id = getattr(proxy, "node_id", None)
    if isinstance(node_id, int):
        return node_id
    digest = hashlib.blake2b(str(proxy.cid).encode(), digest_size=6).digest()
    return int.from_bytes(digest, "little")


def register_clients(
    run: Run, sampled: Iterable[ClientProxy], connected: Iterable[ClientProxy]
) -> None:
    """Register the sampled clients that are new; the others are not disturbed."""
    run_state, registry = run.state, run.state.registry
    proxies = {node_id_of(proxy): proxy for proxy in sampled}
    new = [node for node in proxies if not registry.is_registered(node)]
    if not new:
        return
    # A key that a connected client holds is not given to another one.
    others = {node_id_of(proxy): proxy for proxy in connected}
    proxies |= {
        node: proxy for node, proxy in others.items() if registry.is_registered(node)
    }
    _set_task_identity()
    grid = cast(Grid, _ProxyGrid(proxies, run.settings.registration))
    with suppress(ProtocolError):  # no client is wrapped, and the log has said so
        registry.refresh(grid, run_state.feedback_state.fid, run.settings.node_timeout)
    if isinstance(run_state.downlink, Downlink):
        # A client that reconnects may have restarted and lost its reference model. It
        # would reject the next request, and legacy strategies often fail on an empty
        # round.
        for node in new:
            run_state.downlink.record_rejection(registry.client_key(node))


@dataclass
class _ProxyGrid:
    """The part of a Grid that the registry uses, on top of client proxies."""

    proxies: Mapping[int, ClientProxy]
    asks: bool

    def get_node_ids(self) -> list[int]:
        return list(self.proxies)

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> list[Message]:
        with ThreadPoolExecutor() as pool:
            return list(
                pool.map(lambda m: self._request_registration(m, timeout), messages)
            )

    def _request_registration(self, message: Message, timeout: float | None) -> Message:
        node = message.metadata.dst_node_id
        vars(message.metadata)["_message_id"] = str(node)  # as Flower's grids do
        properties: dict[str, Any]
        properties = {"client-key": f"node-{node}", "version": __version__}
        properties["format"] = NEWEST
        if self.asks:
            config: dict[str, Any] = dict(message.content.config_records[REQUEST_KEY])
            try:
                ins = GetPropertiesIns(config)
                res = self.proxies[node].get_properties(ins, timeout, 0)
            except Exception as error:  # each transport has its own exceptions
                reason = (
                    f"registration failed, so it takes part uncompressed: {error!r}"
                )
                code = ErrorCode.CLIENT_APP_RAISED_EXCEPTION
                return Message(Error(code, reason), reply_to=message)
            properties = dict(res.properties)
        if not {"client-key", "format"} <= properties.keys():
            properties = {REFUSAL_KEY: properties.get(REFUSAL_KEY, _NOT_WRAPPED)}
        content = RecordDict({REQUEST_KEY: ConfigRecord(properties)})
        return Message(content, reply_to=message)


def _set_task_identity() -> None:
    """Allow messages to be created; ``start_server`` runs outside of a Flower task."""
    identity = internals.TaskIdentity
    for name, value in ("task_id", 1), ("run_id", 0), ("node_id", SUPERLINK_NODE_ID):
        try:
            getattr(identity, name)
        except (AttributeError, RuntimeError):
            setattr(identity, name, value)
