"""What the clients with byte limits have spent of their present round."""

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field

from ..ledger import Direction, Entry


@dataclass(slots=True)
class Budget:
    """One limit of one client.

    Attributes
    ----------
    limit : int
        The bytes per round; 0 for any.
    round, spent : int
        The round of the last message, and the bytes that count for its limit.
    trained, blocked : int
        The last round with a message of training, and the last without room for one.
    training : int
        The bytes of training that have counted for the limit in the round ``trained``.
    is_starved : bool
        Whether the limit has cut the last update or delta below `STARVING_SHARE`.
    evaluated, streak : int
        The last round in which the client was sampled to evaluate, and the number of
        such rounds in a row.
    advised, helpful : int
        Of a download limit: the least that the client needs in order to train, and in
        order to evaluate. The latter is 0 unless its last evaluation was withheld.
    holder : int, optional
        The node that has confirmed a reference, and has not lost it since.
    renewed : int, optional
        The last round with a whole model that had a cause on the server.
    has_sufficed : bool
        Of an upload limit: whether an update was accepted since the last refusal.
    """

    limit: int = 0
    round: int = -1
    spent: int = 0
    trained: int = -1
    blocked: int = -1
    training: int = 0
    is_starved: bool = False
    evaluated: int = -1
    streak: int = 0
    advised: int = 0
    helpful: int = 0
    holder: int | None = None
    renewed: int | None = None
    has_sufficed: bool = False

    def count_spent(self, round_: int) -> int:
        """Return the bytes that count for the limit in a round that has not ended."""
        return self.spent if round_ == self.round else 0

    def charge(self, entry: Entry) -> None:
        """Let a message count for the limit."""
        self.spent = self.count_spent(entry.round) + entry.size_bytes
        self.round = entry.round
        if entry.purpose == "train":
            earlier = self.training if self.trained == entry.round else 0
            self.trained, self.training = entry.round, earlier + entry.size_bytes

    def refund(self, entry: Entry) -> None:
        """Take back the last charge, since the limit does not cover its message."""
        self.spent -= entry.size_bytes
        if entry.purpose == "train":
            self.training -= entry.size_bytes

    def record_evaluation(self, round_: int) -> None:
        """Record that the client was sampled to evaluate, even if nothing was sent."""
        if round_ != self.evaluated:
            self.streak = self.streak + 1 if round_ == self.evaluated + 1 else 1
            self.evaluated = round_


@dataclass
class Budgets:
    """The budgets of the limited clients, in both directions.

    They are no part of a `ClientEntry`, which ends when a client's key passes to
    another node. That must not renew a limit.

    Attributes
    ----------
    trained, deferred : int
        The last round in which any client was sent a model to train, and the last in
        which one had to sit out.
    refused : set of int
        The rounds since a loop's last update in which all of its clients had other
        limits than they have registered.
    """

    trained: int = -1
    deferred: int = -1
    refused: set[int] = field(default_factory=set)
    _budgets: dict[tuple[str, Direction], Budget] = field(default_factory=dict)

    def __iter__(self) -> Iterator[tuple[str, Direction, Budget]]:
        """Yield each budget with its client and direction."""
        return ((*key, budget) for key, budget in self._budgets.items())

    def __contains__(self, client: object) -> bool:
        """Return whether a client has a download limit."""
        return isinstance(client, str) and self.get(client, "down").limit > 0

    def get(self, client: str, direction: Direction) -> Budget:
        """Return a budget; that of a client without limits is empty, and not kept."""
        return self._budgets.get((client, direction)) or Budget()

    def set_limits(self, client: str, upload: int, download: int) -> None:
        """Record a client's present limits."""
        if upload or download or (client, "up") in self._budgets:
            self._budgets.setdefault((client, "up"), Budget()).limit = upload
            self._budgets.setdefault((client, "down"), Budget()).limit = download

    def record_lost_model(self, client: str) -> None:
        """Record that a client's next whole model has its cause on that client."""
        self.get(client, "down").holder = None

    def charge(self, entry: Entry) -> Entry:
        """Let a message that the ledger has counted use its client's budget."""
        self.get(entry.client, entry.direction).charge(entry)
        if (entry.direction, entry.purpose) == ("down", "train"):
            self.trained = entry.round
        return entry

    def state_json(self) -> str:
        """Return the budgets for a checkpoint."""
        return json.dumps([[*key, asdict(x)] for key, x in self._budgets.items()])

    def load_state_json(self, plain: str) -> None:
        """Restore the output of `state_json`."""
        self._budgets = {(c, way): Budget(**x) for c, way, x in json.loads(plain)}
