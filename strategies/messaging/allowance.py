"""What a download limit leaves for one message, and what the downlink makes of it."""

from dataclasses import dataclass


@dataclass
class Allowance:
    """`LimitGuard` sets the first five fields, and the downlink the others.

    Attributes
    ----------
    limit, spent : int
        The client's download limit, and the part of it that this round has used.
    may_cut : bool
        Whether a smaller delta may replace the usual one.
    expects_evaluation : bool
        Whether the client will probably be sampled to evaluate the next model.
    envelope : int
        The bytes that the legacy API adds to the arrays, for the request.
    is_exempt : bool
        Whether the message holds a whole model, to which the limit does not apply.
    needed : int
        The size of the smallest possible message, if that exceeds the room.
    usual : int
        The size of a new delta without a limit; 0 if the message has none.
    lag : float
        See `measure_lag`, for a client that is to evaluate a model that was cut.
        Infinite if the client cannot be sent this model at all.
    """

    limit: int
    spent: int
    may_cut: bool
    expects_evaluation: bool
    envelope: int = 0
    is_exempt: bool = False
    needed: int = 0
    usual: int = 0
    lag: float = 0.0

    @property
    def room(self) -> int:
        """The most bytes that the message's arrays may have."""
        return self.limit - self.spent - self.envelope
