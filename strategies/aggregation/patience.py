"""`Patience`: ends a run whose clients send nothing usable."""

from collections.abc import Sequence
from dataclasses import dataclass

from flwr.app import Message

from fl_lowrank.errors import ProtocolError

#: The number of consecutive rounds without a usable reply that ends a run.
MAX_EMPTY_ROUNDS = 3


@dataclass
class Patience:
    """Ends a run after too many consecutive rounds without a usable reply.

    Attributes
    ----------
    who : str
        Name of the strategy, for the error message.
    most : int
        The number of consecutive empty rounds or requests that ends the run.
    what : str
        The unit that is counted, for the error message, such as ``rounds``.
    num_empty : int
        The number of rounds or requests since the last usable reply.
    """

    who: str = "Compressed"
    most: int = MAX_EMPTY_ROUNDS
    what: str = "rounds"
    num_empty: int = 0

    def record_outcome(
        self,
        *,
        usable: bool,
        answered: bool = False,
        errors: Sequence[Message] = (),
        count: int = 1,
    ) -> None:
        """Count ``count`` more rounds or requests, with or without a usable reply.

        Raises
        ------
        ProtocolError
            If too many in a row had no usable reply.
        """
        self.num_empty = 0 if usable else self.num_empty + count
        if self.num_empty < self.most:
            return
        why = "no node answered; check that the nodes are running, or raise the timeout"
        if errors:
            why = f"the last error was: {errors[-1].error.reason}"
        elif answered:
            why = "all replies were rejected, and the log says why"
        msg = (
            f"{self.who}: {self.num_empty} {self.what} in a row without a usable "
            f"reply; {why}"
        )
        raise ProtocolError(msg)
