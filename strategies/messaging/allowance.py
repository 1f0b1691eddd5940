"""What a download limit leaves for one message, and what the downlink makes of it."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class Allowance:
    """`LimitGuard` sets the first three fields, and the downlink the others.

    Attributes
    ----------
    limit, room : int
        The client's download limit, and what is left of it in this round.
    may_cut : bool
        Whether a smaller delta may replace the usual one.
    is_exempt : bool
        Whether the message holds a whole model, to which the limit does not apply.
    needed : int
        The size of the smallest possible message, if that exceeds the room.
    usual : int
        The size that the settings aim at, if the limit has cut the delta.
    error : float
        See `measure_lag`; 0 unless the client is to evaluate a model that was cut.
    """

    limit: int
    room: int
    may_cut: bool
    is_exempt: bool = False
    needed: int = 0
    usual: int = 0
    error: float = 0.0
