"""What a run remembers for secure aggregation, also across a resume."""

from collections.abc import Mapping
from typing import Any, NamedTuple


class SecureFindings(NamedTuple):
    """The facts about a run and its model that the model's values do not show.

    Attributes
    ----------
    is_used : bool
        Whether the app has sent a message of a secure aggregation.
    rounding : float, optional
        Flower's largest rounding error in the last mean; None before the first one.
    untracked : frozenset of str
        The arrays from whose mean the downlink's error could once not be removed.
    """

    is_used: bool = False
    rounding: float | None = None
    untracked: frozenset[str] = frozenset()

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return {
            "is_used": self.is_used,
            "rounding": self.rounding,
            "untracked": sorted(self.untracked),
        }

    @classmethod
    def from_state_dict(cls, stored: Mapping[str, Any]) -> SecureFindings:
        """Restore the findings from a checkpoint."""
        return cls(
            stored["is_used"], stored["rounding"], frozenset(stored["untracked"])
        )
