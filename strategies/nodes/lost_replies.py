"""Detects replies that were lost although their nodes are still connected.

A SuperNode handles its messages in order, so a reply to a later message shows that the
node has finished all earlier ones. Flower does not report which nodes are idle. A node
that has been silent for long therefore gets a probe: a registration request with a
short time-to-live, which only an idle node answers in time.
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping, Set
from dataclasses import dataclass, replace

from flwr.app import ConfigRecord, Message, RecordDict
from flwr.serverapp import Grid

from fl_lowrank.feedback_state.server import REQUEST_TEMPLATE
from fl_lowrank.wire.requests import HELLO, REQUEST_KEY

from ..incoming.matching import is_unanswered

#: Seconds of silence before a node is probed, or twice its longest response time if
#: that is more. The interval doubles with each probe.
_SILENT_SECONDS = 60.0
#: Time-to-live of a probe: seconds in which an idle node receives and answers it.
_PROBE_SECONDS = 30.0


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
    """

    message: Message
    order: tuple[int, float]
    seen_at: float
    probe_at: float = math.inf

    @property
    def node(self) -> int:
        return self.message.metadata.dst_node_id


class LostReplyDetector:
    """Finds the messages that a node has finished without a reply arriving.

    Parameters
    ----------
    grid : Grid
        Connection to the nodes.
    has_mod : callable
        Returns whether a node is known to run `CompressionMod`. Other nodes are probed
        only if their message holds a request for a mod, because an app without the mod
        would try to train on the probe.
    """

    def __init__(self, grid: Grid, has_mod: Callable[[int], bool]) -> None:
        self._grid = grid
        self._has_mod = has_mod
        self._sent: dict[str, _Sent] = {}
        self._probes: dict[str, _Sent] = {}
        self._longest: dict[int, float] = {}  # response time of each node, in seconds
        self._num_polls = 0

    def find_lost(self, waiting: Mapping[str, Message], now: float) -> set[str]:
        """Return the IDs of messages whose replies were lost since the last call.

        Messages that are no longer in ``waiting`` count as answered.
        """
        self._num_polls += 1
        answered = [self._sent.pop(id_) for id_ in self._sent.keys() - waiting.keys()]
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
        self._send_probes(now)
        lost = {
            id_
            for id_, sent in self._sent.items()
            if sent.order < latest.get(sent.node, sent.order)
        }
        for id_ in lost:
            del self._sent[id_]  # so that the wait does not count as a response time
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
            if now - probe.seen_at > 2.0 * _PROBE_SECONDS:
                del self._probes[id_]
        return answered

    def _send_probes(self, now: float) -> None:
        """Probe the nodes that have been silent for long."""
        probes = list[Message]()
        for sent in self._sent.values():
            if now >= sent.probe_at:
                sent.probe_at = now + (now - sent.seen_at)
                known = {REQUEST_KEY} if self._has_mod(sent.node) else set()
                probes += _probes_after(sent.message, known)
        if probes:
            order = self._num_polls, math.inf
            pairs = zip(self._grid.push_messages(probes), probes, strict=False)
            self._probes |= {i: _Sent(probe, order, now) for i, probe in pairs if i}


def _probes_after(message: Message, known_keys: Set[str]) -> Iterator[Message]:
    """Yield a probe for each mod that the message addresses, or for a known mod."""
    keys = {
        key
        for record in message.content.config_records.values()
        for key in record
        if key.startswith(REQUEST_KEY)
    }
    metadata, ttl = message.metadata, _PROBE_SECONDS
    for key in keys or known_keys:
        request = replace(REQUEST_TEMPLATE, purpose=HELLO, deadline=time.time() + ttl)
        content = RecordDict({key: ConfigRecord({key: request.pack()})})
        yield Message(content, metadata.dst_node_id, metadata.message_type, ttl=ttl)
