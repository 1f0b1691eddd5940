"""Whether a paper's claim holds."""

from collections.abc import Sequence
from enum import Enum


class Verdict(Enum):
    """The verdict on a claim, as the tables print it."""

    HOLDS = "holds"
    IN_PART = "holds in part"
    NOT = "does not hold"

    @classmethod
    def of(cls, parts: Sequence[bool]) -> Verdict:
        """Judge a claim by its parts: all, some or none of them hold."""
        if all(parts):
            return cls.HOLDS
        return cls.IN_PART if any(parts) else cls.NOT
