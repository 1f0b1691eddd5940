"""The rows and tables in which a ledger keeps its counts."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, get_args

from fl_lowrank.capabilities import Capabilities
from fl_lowrank.plan.causes import Cause
from fl_lowrank.plan.costs import ArrayCost
from fl_lowrank.plan.rules import Mode, Reason

from .envelopes import Envelopes

type Direction = Literal["up", "down"]
type Purpose = Literal["train", "evaluate"]
DIRECTIONS: tuple[Direction, ...] = get_args(Direction.__value__)
PURPOSES: tuple[Purpose, ...] = get_args(Purpose.__value__)
#: Round, direction and purpose: the key under which message sizes are summed.
type Kind = tuple[int, Direction, Purpose]
#: Direction, name, mode, reason and cause: the key of an array's summed bytes.
type ArrayKind = tuple[Direction, str, Mode, Reason, Cause | None]
#: Clients choose the names of new arrays, so further ones count as overhead.
_MAX_ARRAY_ROWS = 1 << 17
#: They also choose the keys of their metrics; further ones count under an empty key.
_MAX_KEYS = 1 << 10
_MAX_KEY_LENGTH = 100


@dataclass(frozen=True)
class Entry:
    """The size of one message.

    ``size_bytes`` is the sum of ``len(array.data)``, which Flower sends unchanged;
    ``dense_bytes`` is the uncompressed size of the same arrays. ``socket_up`` and
    ``socket_down`` estimate the network traffic that the message causes for a deployed
    client, including the client's own calls to fetch or send it; see
    `estimate_socket_bytes`.
    """

    round: int
    client: str
    direction: Direction
    purpose: Purpose
    size_bytes: int
    dense_bytes: int
    socket_up: int = 0
    socket_down: int = 0


@dataclass(frozen=True)
class MessageContext:
    """The client that a message is sent to or received from, and its purpose.

    Attributes
    ----------
    client : str
        Client key: the client's identity, independent of its node ID.
    round : int
        Round of the request.
    purpose : str
        The client's task, ``"train"`` or ``"evaluate"``. The latter includes all
        messages that are not part of training, such as queries and late replies.
    capabilities : Capabilities
        The client's capabilities, which determine whether its messages are coalesced.
    """

    client: str
    round: int
    purpose: Purpose
    capabilities: Capabilities = field(default_factory=Capabilities, kw_only=True)


class Totals(NamedTuple):
    """Sums over the messages of one round, direction and purpose; see `Entry`."""

    num_messages: int = 0
    size_bytes: int = 0
    dense_bytes: int = 0
    socket_up: int = 0
    socket_down: int = 0


@dataclass
class Breakdown:
    """What the bytes of a run were spent on, summed over all rounds.

    Attributes
    ----------
    arrays : dict
        Bytes sent and uncompressed bytes of each array.
    values : Counter
        Bytes of metrics and config values, by direction and key.
    without_entry : Counter
        The part of ``values`` from messages that have no `Entry`.
    envelopes : Counter
        Bytes of messages beside their arrays and values.
    """

    arrays: dict[ArrayKind, tuple[int, int]] = field(default_factory=dict)
    values: Counter[tuple[Direction, str]] = field(default_factory=Counter)
    without_entry: Counter[Direction] = field(default_factory=Counter)
    envelopes: Envelopes = field(default_factory=Counter)

    def add_arrays(self, direction: Direction, costs: Iterable[ArrayCost]) -> None:
        """Add the bytes of a message's arrays."""
        for name, mode, reason, size, dense, cause in costs:
            kind = direction, name, mode, reason, cause
            if kind in self.arrays or len(self.arrays) < _MAX_ARRAY_ROWS:
                old_size, old_dense = self.arrays.get(kind, (0, 0))
                self.arrays[kind] = old_size + size, old_dense + dense

    def add_values(self, direction: Direction, sizes: Counter[str]) -> None:
        """Add the bytes of a message's metrics and config values."""
        for key, size in sizes.most_common():
            kind = direction, key[:_MAX_KEY_LENGTH]
            if kind not in self.values and len(self.values) >= _MAX_KEYS:
                kind = direction, ""
            self.values[kind] += size
