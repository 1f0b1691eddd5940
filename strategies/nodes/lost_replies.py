"""Detects replies that were lost although their nodes are still connected.

A SuperNode handles its messages in order, so a reply to a later message shows that the
node has finished all earlier ones. Flower does not report which nodes are idle. A node
that has been silent for long therefore gets a probe: a registration request with a
short time-to-live, which only an idle node answers in time.
"""

import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from flwr.app import ConfigRecord, Message, RecordDict
from flwr.serverapp import Grid

from fl_lowrank.feedback_state.server import REQUEST_TEMPLATE
from fl_lowrank.wire.requests import HELLO, REQUEST_KEY

from ..incoming.matching import is_unanswered
from .grid_traits import has_mod

#: Seconds of silence before a node is probed, or twice its longest response time if
#: that is more. The interval doubles with each probe.
_SILENT_SECONDS = 60.0
#: Time-to-live of a probe: seconds in which an idle node receives and answers it.
PROBE_SECONDS = 30.0

#: Returns the probes for the node of an unanswered message.
type ProbeFactory = Callable[[Message], Iterable[Message]]


@dataclass
class _Sent:
    """A message or probe that awaits its reply.

    Attributes
    ----------
    order : tuple
        Position in the order of sending: the number of the first poll that saw the
        message, then its creation time. The creation time alone would misplace messages
        that were queued on the server.
    seen_at, probe_at : float
        Monotonic times of that poll, and of the next probe.
    is_lost : bool
        Whether the node has answered a later message.
    """

    message: Message
    order: tuple[int, float]
    seen_at: float
    probe_at: float = math.inf
    is_lost: bool = False

    @property
    def node(self) -> int:
        return self.message.metadata.dst_node_id


class LostReplyDetector:
    """Finds the messages that a node has finished without a reply arriving.

    Parameters
    ----------
    grid : Grid
        Connection to the nodes.
    create_probes : callable
        Returns the probes for the node of a message.
    """

    def __init__(self, grid: Grid, create_probes: ProbeFactory) -> None:
        self._grid = grid
        self._create_probes = create_probes
        self._sent: dict[str, _Sent] = {}
        self._probes: dict[str, _Sent] = {}
        self._longest: dict[int, float] = {}  # response time of each node, in seconds
        self._num_polls = 0

    def forget(self, message_ids: Iterable[str]) -> None:
        """Stop watching messages that have no reply."""
        for id_ in message_ids:
            self._sent.pop(id_, None)

    def find_lost(
        self, waiting: Mapping[str, Message], polled: Collection[str], now: float
    ) -> set[str]:
        """Return the IDs of messages whose replies were lost since the last call.

        Messages that are no longer in ``waiting`` count as answered, unless they were
        forgotten. Only the ``polled`` messages cause probes.
        """
        self._num_polls += 1
        answered = [self._sent.pop(id_) for id_ in self._sent.keys() - waiting.keys()]
        answered = [sent for sent in answered if not sent.is_lost]
        for sent in answered:
            longest = self._longest.get(sent.node, 0.0)
            self._longest[sent.node] = max(longest, now - sent.seen_at)
        for id_ in waiting.keys() - self._sent.keys():
            message = waiting[id_]
            longest = self._longest.get(message.metadata.dst_node_id, 0.0)
            order = self._num_polls, message.metadata.created_at
            probe_at = now + max(_SILENT_SECONDS, 2.0 * longest)
            self._sent[id_] = _Sent(message, order, now, probe_at)
        latest = dict[int, tuple[int, float]]()  # last answered message of each node
        for sent in (*answered, *self._answered_probes(now)):
            latest[sent.node] = max(latest.get(sent.node, sent.order), sent.order)
        self._send_probes(polled, now)
        lost = {
            id_
            for id_, sent in self._sent.items()
            if not sent.is_lost and sent.order < latest.get(sent.node, sent.order)
        }
        for id_ in lost:
            self._sent[id_].is_lost = True  # the wait is then no response time
        return lost

    def _answered_probes(self, now: float) -> list[_Sent]:
        """Return the probes that were answered, and forget those that have expired."""
        if not self._probes:
            return []
        answered = []
        for reply in self._grid.pull_messages(list(self._probes)):
            probe = self._probes.pop(reply.metadata.reply_to_message_id, None)
            if probe is not None and not is_unanswered(reply):
                answered.append(probe)
        for id_, probe in list(self._probes.items()):
            if now - probe.seen_at > 2.0 * PROBE_SECONDS:
                del self._probes[id_]
        return answered

    def _send_probes(self, polled: Collection[str], now: float) -> None:
        """Probe the nodes that have been silent for long."""
        probes = list[Message]()
        for id_, sent in self._sent.items():
            if now >= sent.probe_at and id_ in polled and not sent.is_lost:
                sent.probe_at = now + (now - sent.seen_at)
                probes += self._create_probes(sent.message)
        if probes:
            order = self._num_polls, math.inf
            pairs = zip(self._grid.push_messages(probes), probes, strict=False)
            self._probes |= {i: _Sent(probe, order, now) for i, probe in pairs if i}


def create_mod_probes(grid: Grid, message: Message) -> Iterator[Message]:
    """Yield a probe for each mod that a message addresses, or for the node's known mod.

    Other nodes get none, because an app without the mod would try to train on it.
    """
    keys = {
        key
        for record in message.content.config_records.values()
        for key in record
        if key.startswith(REQUEST_KEY)
    }
    metadata, ttl = message.metadata, PROBE_SECONDS
    if not keys and has_mod(grid, metadata.dst_node_id):
        keys = {REQUEST_KEY}
    for key in keys:
        request = replace(REQUEST_TEMPLATE, purpose=HELLO, deadline=time.time() + ttl)
        content = RecordDict({key: ConfigRecord({key: request.pack()})})
        yield Message(content, metadata.dst_node_id, metadata.message_type, ttl=ttl)
