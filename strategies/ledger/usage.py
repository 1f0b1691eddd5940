"""Sums the bytes of each client, and those of its present round, for its limits."""

import json
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from operator import attrgetter
from typing import Any

import numpy as np

from .rows import DIRECTIONS, Direction, Entry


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
    round, spent : int
        The round of the last message, and the bytes that count for its limit.
    largest : int
        The most that any round before it has spent.
    trained, blocked : int
        The last round with a message of training, and the last without room for one.
    training : int
        The bytes of training that have counted for the limit in the round ``trained``.
    num_rounds : int
        The number of rounds with a message.
    is_starved : bool
        Whether the limit has cut the last update or delta below `STARVING_SHARE`.
    evaluated, streak : int
        The last round in which the client was sampled to evaluate, and the number of
        such rounds in a row.
    """

    limit: int = 0
    total: int = 0
    exempt: int = 0
    socket: int = 0
    round: int = -1
    spent: int = 0
    largest: int = 0
    trained: int = -1
    blocked: int = -1
    training: int = 0
    num_rounds: int = 0
    is_starved: bool = False
    evaluated: int = -1
    streak: int = 0

    def count_spent(self, round_: int) -> int:
        """Return the bytes that count for the limit in a round that has not ended."""
        return self.spent if round_ == self.round else 0

    def exempt_entry(self, entry: Entry) -> None:
        """Record that the limit does not cover the message that was added last."""
        self.exempt += entry.size_bytes
        self.spent -= entry.size_bytes
        if entry.purpose == "train":
            self.training -= entry.size_bytes

    def record_evaluation(self, round_: int) -> None:
        """Record that the client was sampled to evaluate, even if nothing was sent."""
        if round_ != self.evaluated:
            self.streak = self.streak + 1 if round_ == self.evaluated + 1 else 1
            self.evaluated = round_

    def begin_round(self, round_: int) -> None:
        """Let further bytes count for another round."""
        self.largest = max(self.largest, self.spent)
        self.round, self.spent = round_, 0
        self.num_rounds += 1


@dataclass
class Usage:
    """The traffic of all clients; its size does not depend on the number of rounds."""

    traffic: defaultdict[tuple[str, Direction], Traffic] = field(
        default_factory=lambda: defaultdict(Traffic)
    )

    def add(self, entry: Entry) -> None:
        """Add a message to its client's sums."""
        traffic = self.traffic[entry.client, entry.direction]
        if entry.round != traffic.round:
            traffic.begin_round(entry.round)
        if entry.purpose == "train":
            earlier = traffic.training if traffic.trained == entry.round else 0
            traffic.trained, traffic.training = entry.round, earlier + entry.size_bytes
        traffic.total += entry.size_bytes
        traffic.spent += entry.size_bytes
        self.traffic[entry.client, "up"].socket += entry.socket_up
        self.traffic[entry.client, "down"].socket += entry.socket_down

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
            else:
                own.largest = max(own.largest, early.largest, early.spent)

    def list_clients(self) -> list[str]:
        """Return the client keys, in the order of their first messages."""
        return list(dict.fromkeys(client for client, _ in self.traffic))

    def count_limited(self) -> int:
        """Return the number of clients with a limit."""
        return len({client for (client, _), t in self.traffic.items() if t.limit})

    def build_row(self, client: str) -> dict[str, Any]:
        """Return a row of `Ledger.usage`."""
        up, down = (self.traffic[client, direction] for direction in DIRECTIONS)
        return {
            "client": client,
            "rounds": down.num_rounds,
            "bytes_up": up.total,
            "bytes_down": down.total,
            "upload_limit": up.limit,
            "download_limit": down.limit,
            "largest_up": max(up.largest, up.spent),
            "largest_down": max(down.largest, down.spent),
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
        return {"usage_keys": json.dumps(list(self.traffic)), "usage": sums}

    def load_state_dict(self, plain: Mapping[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        keys, rows = json.loads(plain["usage_keys"]), plain["usage"].tolist()
        for (client, direction), row in zip(keys, rows, strict=True):
            self.traffic[client, direction] = Traffic(*row)
