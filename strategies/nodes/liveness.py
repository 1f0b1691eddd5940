"""Detects nodes that will not answer a message.

Flower reports neither a disconnected node, nor a lost reply from a connected one.
"""

import time
from collections.abc import Collection, Mapping
from functools import partial

from flwr.app import Error, Message
from flwr.serverapp import Grid

from fl_lowrank.flower.internals import ErrorCode, activation_times

from ..incoming.withheld import is_withheld_id
from .grid_traits import is_uploading, list_second_ids
from .lost_replies import LostReplyDetector, ProbeFactory, create_mod_probes

#: Grace period for a reply in flight, after its node has disconnected or has answered a
#: later message.
_LAST_SECONDS = 10.0


class LivenessMonitor:
    """Detects nodes that have disconnected, restarted or lost a pending reply."""

    def __init__(self, grid: Grid, create_probes: ProbeFactory | None = None) -> None:
        self._grid = grid
        self._lost = LostReplyDetector(
            grid, create_probes or partial(create_mod_probes, grid)
        )
        self._started: dict[str, str | None] = {}  # node start time, by message
        self._missing: dict[str, float] = {}  # start of the grace period, by message

    def forget(self, message_ids: Collection[str]) -> None:
        """Stop watching messages that have no reply."""
        second_ids = list_second_ids(self._grid)
        self._lost.forget([second_ids.get(id_, id_) for id_ in message_ids])

    def find_unanswerable(
        self, waiting: Mapping[str, Message], polled: Collection[str]
    ) -> list[str]:
        """Return the IDs of the messages that their nodes will no longer answer.

        Only the ``polled`` messages cause probes, since others may have their replies.
        """
        # A second message stands behind all that its node was sent in the meantime.
        second_ids = list_second_ids(self._grid)
        first_ids = {second_ids.get(i, i): i for i in waiting if not is_withheld_id(i)}
        waiting = {id_: waiting[first] for id_, first in first_ids.items()}
        now = time.monotonic()
        listed = activation_times(self._grid)
        polled = {second_ids.get(id_, id_) for id_ in polled}
        for id_ in self._lost.find_lost(waiting, polled, now):
            self._missing.setdefault(id_, now)
        for id_, message in waiting.items():
            started = listed.get(message.metadata.dst_node_id)
            if started is None and is_uploading(self._grid, id_):
                continue  # the upload can resume, until the SuperLink aborts it
            # A restarted node has forgotten its requests.
            if started is None or started != self._started.setdefault(id_, started):
                self._missing.setdefault(id_, now)
        for known in (self._started, self._missing):
            for id_ in known.keys() - waiting.keys():
                del known[id_]
        return [
            first_ids[i] for i, at in self._missing.items() if now - at >= _LAST_SECONDS
        ]


def unavailable_reply(request: Message) -> Message:
    """Return the error reply for a request that its node will not answer."""
    reason = "The node has disconnected or restarted, or its reply was lost."
    return Message(Error(ErrorCode.NODE_UNAVAILABLE, reason), reply_to=request)
