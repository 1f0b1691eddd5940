"""Notices single clients whose apps train only exact models, as after a checksum.

`Recovery` reacts only if all clients fail. Nothing shows why an app has raised, so a
client gets exact models for a while, and then an approximate one again.
"""

from collections.abc import Mapping
from dataclasses import astuple, dataclass, field
from typing import Any, Self

_FIRST_SPAN = 4


@dataclass
class _Record:
    """What has become of the models of a client that has trained no approximate one.

    Attributes
    ----------
    is_approximate : bool
        Whether its last model to train differed from the server's.
    num_errors, errors_due : int
        The approximate models on which it has failed, and how many start exact ones.
    span, num_left : int
        The length of the last series of exact models, and how many are still to come.
    """

    is_approximate: bool = False
    num_errors: int = 0
    errors_due: int = 2
    span: int = 0
    num_left: int = 0

    def record_error(self) -> None:
        if self.num_left:  # compression is not the cause, so try ever more rarely
            self.num_left, self.errors_due = 0, 2 * self.num_errors
        elif self.is_approximate:
            self.num_errors += 1
            if self.num_errors >= self.errors_due:
                self.span = self.num_left = 2 * self.span or _FIRST_SPAN


@dataclass
class StrictClients:
    """Decides which clients get exact models, without the step-ahead.

    An error counts only in a round in which another client has trained, since the
    outage of all says nothing about one.

    Attributes
    ----------
    tolerant : set of str
        The clients that have trained an approximate model.
    """

    tolerant: set[str] = field(default_factory=set)
    _records: dict[str, _Record] = field(default_factory=dict)
    _round: int = 0
    _has_success: bool = False  # in that round
    _failed: set[str] = field(default_factory=set)  # in that round, before any success

    def needs_exact_model(self, client: str) -> bool:
        """Return whether a client's next model must be exact."""
        return client in self._records and self._records[client].num_left > 0

    def record_request(self, client: str, *, is_approximate: bool) -> None:
        """Record what a client is to train, unless it is `tolerant`."""
        self._records.setdefault(client, _Record()).is_approximate = is_approximate

    def record_success(self, client: str, round_: int) -> None:
        """Record that a client has trained its last model."""
        self._begin_round(round_)
        self._has_success = True
        for failed in self._failed:
            self._records.get(failed, _Record()).record_error()
        self._failed = set()
        record = self._records.get(client, _Record())
        record.num_left = max(record.num_left - 1, 0)
        if record.is_approximate:
            self.tolerant.add(client)
            del self._records[client]

    def record_error(self, client: str, round_: int) -> None:
        """Record that a client's app has raised an exception in training."""
        self._begin_round(round_)
        if self._has_success:
            self._records.get(client, _Record()).record_error()
        else:
            self._failed.add(client)

    def _begin_round(self, round_: int) -> None:
        if round_ != self._round:
            self._round, self._has_success, self._failed = round_, False, set()

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        records = {client: [*astuple(x)] for client, x in self._records.items()}
        return {"tolerant": sorted(self.tolerant), "records": records}

    @classmethod
    def from_state_dict(cls, stored: Mapping[str, Any]) -> Self:
        """Restore the state from a checkpoint."""
        records = {client: _Record(*x) for client, x in stored["records"].items()}
        return cls(set(stored["tolerant"]), records)
