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
    keeps_mean : bool, optional
        Whether the strategy has returned each secure mean as it was; None before the
        first. Otherwise it may add noise, which a window would bypass.
    """

    is_used: bool = False
    rounding: float | None = None
    untracked: frozenset[str] = frozenset()
    keeps_mean: bool | None = None

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        return self._asdict() | {"untracked": sorted(self.untracked)}

    @classmethod
    def from_state_dict(cls, stored: Mapping[str, Any]) -> SecureFindings:
        """Restore the findings from a checkpoint."""
        return cls(**{**stored, "untracked": frozenset(stored["untracked"])})
