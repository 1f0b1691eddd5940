"""Sums the bytes of each client."""

import json
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np

from .rows import DIRECTIONS, Direction, Entry

_LAGGING = (
    "{} could not evaluate in {} of its rounds, last in round {}, because its model "
    "lagged behind; raise its download limit to about {} bytes"
)


@dataclass(slots=True)
class Traffic:
    """A client's bytes in one direction.

    Attributes
    ----------
    limit : int
        The client's limit per round; 0 for none.
    total, exempt, socket : int
        The bytes of all its arrays, the part that the limit does not cover, and the
        estimated traffic on the network.
    round, latest : int
        The round of the last message, and its bytes without those of whole models.
    largest : int
        The most such bytes in any round before it.
    num_rounds : int
        The number of rounds with a message.
    updates, cut_updates : int
        Of the uplink: the accepted updates, and those that the limit has cut.
    """

    limit: int = 0
    total: int = 0
    exempt: int = 0
    socket: int = 0
    round: int = -1
    latest: int = 0
    largest: int = 0
    num_rounds: int = 0
    updates: int = 0
    cut_updates: int = 0

    def begin_round(self, round_: int) -> None:
        """Let further bytes count for another round."""
        self.largest = max(self.largest, self.latest)
        self.round, self.latest = round_, 0
        self.num_rounds += 1


class Lag(NamedTuple):
    """The evaluations that a client has missed with its present download limit."""

    num_rounds: int
    last_round: int
    advised_limit: int


@dataclass
class Usage:
    """The traffic of all clients; its size does not depend on the number of rounds."""

    traffic: defaultdict[tuple[str, Direction], Traffic] = field(
        default_factory=lambda: defaultdict(Traffic)
    )
    #: The reason, and the advised upload and download limit, of each excluded client.
    excluded: dict[str, tuple[str, int, int]] = field(default_factory=dict)
    lagging: dict[str, Lag] = field(default_factory=dict)
    #: The number of rounds in which lagging clients have stopped all evaluations, and
    #: the last of them.
    num_unevaluated: int = 0
    last_unevaluated: int = -1

    def add(self, entry: Entry) -> None:
        """Add a message to its client's sums."""
        traffic = self.traffic[entry.client, entry.direction]
        if entry.round != traffic.round:
            traffic.begin_round(entry.round)
        traffic.total += entry.size_bytes
        traffic.latest += entry.size_bytes
        self.traffic[entry.client, "up"].socket += entry.socket_up
        self.traffic[entry.client, "down"].socket += entry.socket_down

    def record_limits(self, client: str, upload: int, download: int) -> None:
        """Record a client's present limits."""
        self.traffic[client, "up"].limit = upload
        if download != self.traffic[client, "down"].limit:
            self.lagging.pop(client, None)
        self.traffic[client, "down"].limit = download

    def record_whole_model(self, entry: Entry, *, is_exempt: bool) -> None:
        """Record that a client's last message has held a whole model."""
        traffic = self.traffic[entry.client, entry.direction]
        traffic.latest -= entry.size_bytes
        if is_exempt:
            traffic.exempt += entry.size_bytes

    def record_update(self, client: str) -> None:
        """Count an update that the server has accepted."""
        self.traffic[client, "up"].updates += 1

    def record_cut_update(self, client: str) -> None:
        """Count an update that its client has encoded again, to keep its limit."""
        self.traffic[client, "up"].cut_updates += 1

    def count_cut_updates(self) -> int:
        """Return the number of such updates of all clients."""
        return sum(traffic.cut_updates for traffic in self.traffic.values())

    def record_exclusion(self, client: str, reason: str, up: int, down: int) -> None:
        """Record why a client is excluded, and the limits that it needs."""
        self.excluded[client] = reason, up, down

    def end_exclusion(self, client: str) -> None:
        """Record that a client may take part."""
        self.excluded.pop(client, None)

    def record_lag(self, client: str, round_: int, advised_limit: int) -> None:
        """Record that a client cannot evaluate; the first advice stays, as logged."""
        count, last, advised = self.lagging.get(client, Lag(0, -1, advised_limit))
        self.lagging[client] = Lag(count + (round_ != last), round_, advised)

    def record_unevaluated(self, round_: int) -> None:
        """Count a round in which no client's evaluation may be used."""
        self.num_unevaluated += round_ != self.last_unevaluated
        self.last_unevaluated = round_

    def renew_round(self, round_: int) -> None:
        """Let the further bytes of a round count as another one."""
        for traffic in self.traffic.values():
            if traffic.round == round_:
                traffic.begin_round(round_)

    def rename_client(self, old: str, new: str) -> None:
        """Give a client the bytes of its node from before it registered.

        These are a first model, so they are exempt if the client has a limit.
        """
        if old == new or (old, "up") not in self.traffic:
            return
        for direction in DIRECTIONS:
            early = self.traffic.pop((old, direction))
            own = self.traffic[new, direction]
            own.total += early.total
            own.socket += early.socket
            if own.limit:
                own.exempt += early.total

    def list_clients(self) -> list[str]:
        """Return the client keys, in the order of their first messages."""
        return list(dict.fromkeys([*(key for key, _ in self.traffic), *self.excluded]))

    def count_limited(self) -> int:
        """Return the number of clients that take part with a limit."""
        limited = {client for (client, _), t in self.traffic.items() if t.limit}
        return len(limited - self.excluded.keys())

    def build_row(self, client: str) -> dict[str, Any]:
        """Return a row of `Ledger.usage`."""
        up, down = (self.traffic[client, direction] for direction in DIRECTIONS)
        reason, advised_up, advised_down = self.excluded.get(client, ("", 0, 0))
        status = "limited" if up.limit or down.limit else "unlimited"
        if reason:
            status = "excluded"
        elif lag := self.lagging.get(client):
            reason, advised_down = _LAGGING.format(client, *lag), lag.advised_limit
        return {
            "client": client,
            "status": status,
            "reason": reason,
            "advised_upload_limit": advised_up,
            "advised_download_limit": advised_down,
            "updates": up.updates,
            "cut_updates": up.cut_updates,
            "rounds": down.num_rounds,
            "bytes_up": up.total,
            "bytes_down": down.total,
            "upload_limit": up.limit,
            "download_limit": down.limit,
            "largest_up": max(up.largest, up.latest),
            "largest_down": max(down.largest, down.latest),
            "exempt_up": up.exempt,
            "exempt_down": down.exempt,
            "socket_up": up.socket,
            "socket_down": down.socket,
        }

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        names = [f.name for f in fields(Traffic)]
        rows = list(map(attrgetter(*names), self.traffic.values()))
        sums = np.array(rows, np.int64).reshape(len(rows), len(names))
        return {
            "usage_keys": json.dumps(list(self.traffic)),
            "traffic": sums,
            "excluded": json.dumps(self.excluded),
            "withheld": json.dumps(
                [self.num_unevaluated, self.last_unevaluated, self.lagging]
            ),
        }

    def load_state_dict(self, plain: Mapping[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        keys, rows = json.loads(plain["usage_keys"]), plain["traffic"].tolist()
        for (client, direction), row in zip(keys, rows, strict=True):
            self.traffic[client, direction] = Traffic(*row)
        for client, (reason, up, down) in json.loads(plain["excluded"]).items():
            self.record_exclusion(client, reason, up, down)
        withheld = json.loads(plain["withheld"])
        self.num_unevaluated, self.last_unevaluated, lagging = withheld
        self.lagging = {client: Lag(*lag) for client, lag in lagging.items()}
