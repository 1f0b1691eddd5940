"""What a download limit leaves for one message, and what the downlink makes of it."""

import math
from dataclasses import dataclass

#: Beyond this result of `measure_lag`, an evaluation would not show the global model.
#: Below it, accuracies on Fashion-MNIST differ by up to 1.2 points, and on a client's
#: own classes by 0.9 on average and 2.6 at most. Only 0.005 avoids such gaps, and that
#: withholds nearly all evaluations of a client with a quarter of the usual bytes.
MAX_LAG = 0.02
#: If more of a round's evaluations are withheld, the others stand for the easy sites.
_MAX_WITHHELD_SHARE = 0.05


def is_skewed(num_withheld: int, total: int) -> bool:
    """Return whether the remaining evaluations would misrepresent the model."""
    return num_withheld > _MAX_WITHHELD_SHARE * total


@dataclass
class Allowance:
    """`LimitGuard` sets the first seven fields, and the downlink the others.

    Attributes
    ----------
    limit, spent : int
        The client's download limit, and the part of it that this round has used.
    may_cut : bool
        Whether a smaller delta may replace the usual one.
    expects_evaluation : bool
        Whether the client will probably be sampled to evaluate the next model.
    holds_model : bool
        Whether the client has confirmed a model, and has not reported its loss.
    may_renew : bool
        Whether a whole model that has its cause on the server would be exempt.
    envelope : int
        The bytes that the legacy API adds to the arrays, for the request.
    is_exempt : bool
        Whether the message holds a whole model, to which the limit does not apply.
    has_server_cause : bool
        Whether that model is needed only because of the server.
    needed : int
        The size of the smallest possible message, if that exceeds the room.
    fixed, usual : int
        The bytes that cannot be cut, and those of a new delta without a limit; 0 if the
        message has none.
    lag : float
        See `measure_lag`, for a client that is to evaluate a model that was cut.
        Infinite if the client cannot be sent this model at all.
    """

    limit: int
    spent: int
    may_cut: bool
    expects_evaluation: bool
    holds_model: bool
    may_renew: bool
    envelope: int = 0
    is_exempt: bool = False
    has_server_cause: bool = False
    needed: int = 0
    fixed: int = 0
    usual: int = 0
    lag: float = 0.0

    @property
    def room(self) -> int:
        """The most bytes that the message's arrays may have."""
        return self.limit - self.spent - self.envelope

    @property
    def is_lagging(self) -> bool:
        """Whether the client cannot be sent a model that is close to this one."""
        return self.lag > MAX_LAG

    def renew_model(self) -> None:
        """Allow a whole model with a cause on the server, or let the client sit out."""
        self.has_server_cause = True
        self.is_exempt = self.may_renew
        if not self.may_renew:
            self.lag = math.inf
