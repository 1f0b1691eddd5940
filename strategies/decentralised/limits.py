"""Keeps a node out of a decentralized run if its byte limits are too low.

Nothing can be cut to a limit here: corrections must arrive exactly to preserve the
models' mean, and an evaluation needs the node's lossless model.
"""

from collections import Counter
from dataclasses import replace

from flwr.app import Message

from fl_lowrank.flower.internals import count_array_bytes
from fl_lowrank.limits import describe_excess, read_advised_limits, read_excess
from fl_lowrank.research.consensus import Relay, RelayMessage
from fl_lowrank.wire.payloads import num_bytes
from fl_lowrank.wire.requests import TRAIN, Request

from ..ledger import Direction
from ..nodes.registry import ClientRegistry

#: Upper bounds on the headers of a message, and of each of its lossless arrays.
_HEADER_BYTES, _ARRAY_HEADER_BYTES = 160, 16
_CORRECTION_BYTES = 8  # for each entry

_EXCLUDED = "{} takes no further part: {}"
_CAUSES = {
    "up": "a decentralized run cannot cut the models of training and evaluation",
    "down": "a decentralized run sends up to two corrections per round, in float64",
}


class RelayLimits:
    """Excludes the nodes whose limits do not cover training and evaluation."""

    def __init__(self, relay: Relay, registry: ClientRegistry) -> None:
        self._registry = registry
        layout = relay.rows.layout
        headers = _HEADER_BYTES + _ARRAY_HEADER_BYTES * len(layout)
        self._reply_bytes = headers + num_bytes(layout)
        entries = sum(tensor.numel for tensor in layout.values())
        empty = len(RelayMessage(layout).pack())
        self._request_bytes = headers + empty + _CORRECTION_BYTES * entries
        self._round = 0
        self._spent = Counter[tuple[int, Direction]]()

    def admit_message(self, round_: int, message: Message) -> bool:
        """Charge a message and its reply, or exclude the node if they do not fit."""
        if round_ != self._round:
            self._round = round_
            self._spent.clear()
        node = message.metadata.dst_node_id
        limits = self._registry.capabilities(node)
        self._spent[node, "up"] += self._reply_bytes
        self._spent[node, "down"] += count_array_bytes(message)
        bounds: dict[Direction, tuple[int, int]] = {
            "up": (limits.upload_limit, self._reply_bytes),
            "down": (limits.download_limit, self._request_bytes),
        }
        for direction, (limit, largest) in bounds.items():
            needed = max(2 * largest, self._spent[node, direction])
            if 0 < limit < needed:
                cause = _CAUSES[direction]
                self._exclude(node, describe_excess(direction, limit, needed, cause))
                return False
        return True

    def reserve_evaluation(self, request: Request, node: int) -> Request:
        """Tell a node what its update must leave; a compressor may enlarge a model."""
        if request.purpose == TRAIN and self._registry.capabilities(node).upload_limit:
            return replace(request, knows_limits=True, spent_bytes=self._reply_bytes)
        return request

    def record_error(self, error: Message) -> None:
        """Exclude a node if it has refused a request because of its limits."""
        if excess := read_excess(error.error.reason or ""):
            self._exclude(error.metadata.src_node_id, excess[1])

    def _exclude(self, node: int, text: str) -> None:
        reason = _EXCLUDED.format(self._registry.client_key(node), text)
        self._registry.exclude(node, reason, read_advised_limits(text))
