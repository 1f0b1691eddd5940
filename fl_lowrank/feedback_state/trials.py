"""Notices that an app starts again from the run's first model, as a sweep does.

A residual of the abandoned trial can be far larger than the updates of the next one.
The server compares the models, because clients receive only approximations of them.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Self


@dataclass
class TrialTracker:
    """Remembers the run's first model, and which clients have left it.

    Attributes
    ----------
    first_model : str, optional
        The digest of the first model that a client was asked to train.
    advanced_clients : set of str
        The clients whose last train request had another model.
    """

    first_model: str | None = None
    advanced_clients: set[str] = field(default_factory=set)

    def record_request(self, client: str, digest: str) -> bool:
        """Record a train request; return whether it starts a new trial for a client."""
        if self.first_model is None:
            self.first_model = digest
        if digest != self.first_model:
            self.advanced_clients.add(client)
            return False
        starts_trial = client in self.advanced_clients
        self.advanced_clients.discard(client)
        return starts_trial

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return {"first": self.first_model, "advanced": sorted(self.advanced_clients)}

    @classmethod
    def from_state_dict(cls, plain: Mapping[str, Any]) -> Self:
        """Restore the tracker from a checkpoint."""
        return cls(plain["first"], set(plain["advanced"]))
