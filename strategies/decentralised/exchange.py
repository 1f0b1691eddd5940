"""Transport of the relay's requests and the nodes' replies in Flower messages."""

import re
import time
from collections.abc import Iterable, Mapping
from dataclasses import replace
from logging import INFO, WARNING

from flwr.app import (
    ArrayRecord,
    ConfigRecord,
    ConfigRecordValues,
    Message,
    MessageType,
    RecordDict,
)
from flwr.serverapp import Grid

from fl_lowrank.errors import CompressionError, ProtocolError, WireError
from fl_lowrank.flower.conversions import wrap_bytes_in_record
from fl_lowrank.flower.internals import MAX_TTL, log
from fl_lowrank.research.consensus import CONSENSUS_KEY, Relay
from fl_lowrank.wire.payloads import num_bytes
from fl_lowrank.wire.requests import STYPE, TRAIN, Reply, Request

from ..incoming.matching import match_by_request_id
from ..ledger import Direction, Ledger, MessageContext
from ..nodes.registration import Registrar
from ..nodes.registry import ClientRegistry
from .limits import RelayLimits

_POLL_SECONDS = 1.0
_PARTITION = re.compile(r"partition-(0|[1-9][0-9]*)")


class RelayExchange:
    """Map vertices to Flower nodes, and match their replies to requests.

    Parameters
    ----------
    who : str
        Name of the strategy, for log and error messages.
    relay : Relay
        The relay whose requests are sent.
    timeout : float
        Seconds after which a reply is no longer used.
    node_timeout : float
        Seconds to wait for all nodes before the first round.
    """

    def __init__(
        self, who: str, relay: Relay, timeout: float, node_timeout: float
    ) -> None:
        self.ledger = Ledger()
        self._who = who
        self._relay = relay
        self._timeout = timeout
        self._node_timeout = node_timeout
        self.registry = ClientRegistry(who)
        self.registry.exclusions.usage = self.ledger.by_client
        self._registrar = Registrar(self.registry, "ConsensusMod", CONSENSUS_KEY)
        self._limits = RelayLimits(relay, self.registry)
        self._requests: dict[int, Request] = {}
        self._sent: dict[int, Message] = {}
        self._unmatched_clients: list[str] = []
        self._dense = num_bytes(relay.rows.layout)

    def wait_for_all(self, grid: Grid) -> None:
        """Wait until there is a node for every vertex.

        Raises
        ------
        ProtocolError
            If not all nodes connect in time.
        """
        num_vertices = len(self._relay.clients)
        found = self.wait_for(grid, num_vertices)
        if len(found) < num_vertices:
            msg = (
                f"{self._who}: waited {self._node_timeout:.0f} s for nodes with "
                f"partition-id 0 to {num_vertices - 1}; missing: "
                f"{self._missing(found)}; nodes with another partition-id: "
                f"{len(self._unmatched_clients)}. Start the missing nodes, set "
                "partition-id in each node config, or use a smaller graph"
            )
            raise ProtocolError(msg)

    def wait_for(self, grid: Grid, count: int) -> dict[int, int]:
        """Wait for ``count`` vertices or the node timeout, and return `vertices`.

        Raises
        ------
        ProtocolError
            If too few vertices remain, because the others are excluded.
        """
        deadline = time.monotonic() + self._node_timeout
        logged = None
        while len(found := self.vertices(grid)) < count:
            exclusions = self.registry.exclusions
            excluded = sorted(n for n in grid.get_node_ids() if n in exclusions)
            if len(self._relay.clients) - len(excluded) < count:
                msg = (
                    f"{self._who}: needs {count} of its nodes, but {len(excluded)} of "
                    f"{len(self._relay.clients)} cannot take part; "
                    f"{exclusions.explain(excluded[0])}"
                )
                raise ProtocolError(msg)
            if time.monotonic() > deadline:
                break
            if found.keys() != logged:
                text = "%s: %s of %s nodes are connected, waiting up to %.0f s for %s"
                here, total = len(found), len(self._relay.clients)
                wait = deadline - time.monotonic()
                who = self._missing(found) if count == total else "one to reconnect"
                log(INFO, text, self._who, here, total, wait, who)
                logged = found.keys()
            time.sleep(_POLL_SECONDS)
        return found

    def vertices(self, grid: Grid) -> dict[int, int]:
        """Return the node ID of each connected vertex, sorted by vertex."""
        found, unmatched = {}, list[str]()
        # Use a fraction of the timeout, so that one hanging node cannot exhaust it.
        wait = self._node_timeout / 4
        for node in self._registrar.refresh(grid, self._relay.run_id, wait):
            if node in self.registry.exclusions:
                continue
            key = self.registry.client_key(node)
            match = _PARTITION.fullmatch(key)
            if match and int(match[1]) < len(self._relay.clients):
                found[int(match[1])] = node
            else:
                unmatched.append(key)
        if unmatched != self._unmatched_clients:
            text = (
                "%s: connected nodes without a matching partition-id: %s; each vertex "
                "needs a node with the vertex's number as its partition-id"
            )
            log(WARNING, text, self._who, ", ".join(unmatched) or "none")
        self._unmatched_clients = unmatched
        return dict(sorted(found.items()))

    def request(
        self,
        vertex: int,
        node: int,
        config: Mapping[str, ConfigRecordValues],
        purpose: int,
        *,
        codec: str = "",
        draws: int = 0,
    ) -> Message:
        """Create a message to a vertex; the arguments are those of `Relay.write`.

        The request itself is attached later, by `attach_requests`.
        """
        self._requests[vertex], relay_message = self._relay.write(
            vertex, purpose, deadline=0.0, codec=codec, draws=draws
        )
        content = RecordDict(
            {
                "arrays": wrap_bytes_in_record(relay_message.pack(), CONSENSUS_KEY),
                "config": ConfigRecord(dict(config)),
            }
        )
        kind = MessageType.TRAIN if purpose == TRAIN else MessageType.EVALUATE
        return Message(content, node, kind)

    def attach_requests(
        self, round_: int, requests: Mapping[int, Message], purpose: int
    ) -> list[Message]:
        """Attach the requests to outgoing messages, and record their sizes.

        Deadlines start now, because creating the messages of a round can take minutes.
        A message that its node's byte limits do not allow is left out.
        """
        admit = self._limits.admit_message
        self._sent = {v: m for v, m in requests.items() if admit(round_, m)}
        deadline = time.time() + min(self._timeout, MAX_TTL)
        for vertex, message in self._sent.items():
            request = replace(self._requests.pop(vertex), deadline=deadline)
            node = message.metadata.dst_node_id
            request = self._limits.reserve_evaluation(request, node)
            message.content.config_records["config"][CONSENSUS_KEY] = request.pack()
            message.metadata.ttl = deadline - message.metadata.created_at
            self._record(round_, vertex, message, "down", purpose)
        return list(self._sent.values())

    def match(
        self, round_: int, replies: Iterable[Message], purpose: int
    ) -> tuple[dict[int, Message], list[Message]]:
        """Return the valid replies, sorted by vertex, and the error replies."""
        vertex_of = {m.metadata.message_id: v for v, m in self._sent.items()}
        found, errors = match_by_request_id(self._who, vertex_of, replies)
        for request, message in errors.items():
            client = f"partition-{vertex_of[request]}"
            log(WARNING, "%s: %s: %s", self._who, client, message.error.reason)
            self._limits.record_error(message)
        valid = {vertex_of[request]: message for request, message in found.items()}
        for vertex, message in valid.items():
            self._record(round_, vertex, message, "up", purpose)
        self._sent = {}
        return dict(sorted(valid.items())), list(errors.values())

    def read(self, round_: int, vertex: int, message: Message) -> Reply | None:
        """Parse the reply of a vertex; return None if it is unusable."""
        try:
            reply = self._relay.claim(vertex, _reply_bytes(message))
        except CompressionError as error:
            self.reject(round_, vertex, error)
            return None
        if reply is None:
            text = (
                "%s: partition-%s has lost its model and restarts from its public "
                "copy; give that client a persistent state folder, with "
                "FL_LOWRANK_MEMORY_DIR"
            )
            log(WARNING, text, self._who, vertex)
        return reply

    def reject(self, round_: int, vertex: int, error: CompressionError) -> None:
        """Log and count a rejected reply."""
        log(
            WARNING,
            "%s: rejected the reply of partition-%s: %s",
            self._who,
            vertex,
            error,
        )
        self.ledger.add_dropped(round_)

    def _missing(self, found: Mapping[int, int]) -> list[int]:
        """Return up to ten vertices that have no node."""
        return sorted(set(range(len(self._relay.clients))) - found.keys())[:10]

    def _record(
        self,
        round_: int,
        vertex: int,
        message: Message,
        direction: Direction,
        purpose: int,
    ) -> None:
        node = self._sent[vertex].metadata.dst_node_id
        client = MessageContext(
            f"partition-{vertex}",
            round_,
            "train" if purpose == TRAIN else "evaluate",
            capabilities=self.registry.capabilities(node),
        )
        self.ledger.note(message, direction, client, self._dense, {"": self._dense})


def _reply_bytes(message: Message) -> bytes:
    """Return the serialized reply in a message; raise `WireError` if it has none."""
    record = message.content.array_records.get(CONSENSUS_KEY, ArrayRecord())
    array = record.get(CONSENSUS_KEY)
    if array is None or array.stype != STYPE:
        msg = (
            f"expected an array of type {STYPE} under {CONSENSUS_KEY!r}, found "
            f"{list(message.content)}; put ConsensusMod() first in the ClientApp's mods"
        )
        raise WireError(msg)
    return array.data
