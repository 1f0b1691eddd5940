"""What a run remembers for secure aggregation, also across a resume."""

from collections.abc import Mapping
from typing import Any, NamedTuple


class SecureFindings(NamedTuple):
    """The facts about a model that its values do not show.

    Attributes
    ----------
    rounding : float, optional
        Flower's largest rounding error in the last mean; None before the first one.
    integers : frozenset of str
        The arrays that were no floats in an earlier model. Flower widens them.
    untracked : frozenset of str
        The arrays from whose mean the downlink's error could once not be removed.
    """

    rounding: float | None = None
    integers: frozenset[str] = frozenset()
    untracked: frozenset[str] = frozenset()

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return {
            "rounding": self.rounding,
            "integers": sorted(self.integers),
            "untracked": sorted(self.untracked),
        }

    @classmethod
    def from_state_dict(cls, stored: Mapping[str, Any]) -> SecureFindings:
        """Restore the findings from a checkpoint."""
        integers, untracked = stored["integers"], stored["untracked"]
        return cls(stored["rounding"], frozenset(integers), frozenset(untracked))
