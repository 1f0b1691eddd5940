"""What was observed in a run: at the clients, at the strategy, and in transit."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Any

from tests.generated.app import App
from tests.generated.behaviors import Model


@dataclass(eq=False)
class Call:
    """One call of a client's training or evaluation function.

    Attributes
    ----------
    sent, restored : Model
        The model that the strategy has sent, and what the client has decoded.
    received, trained : Model
        Input and result of the function; ``trained`` is empty for an evaluation.
    unit : float
        See `App.compute_unit`.
    has_restarted : bool
        Whether the client has lost its state since its last call.
    is_saved : bool
        False if a crash has undone what the call has stored.
    evicted : set of int
        The clients that the server has evicted between this training call and the next.
    state : dict
        The stored error-feedback state after the call, by the prefix of its keys.
    updated : set of int
        The arrays in the pending update, if the method has a shared vector.
    reference : Model
        The stored reference model after the call.
    bytes_down, bytes_up : int
        The bytes of the arrays in the request, and in the reply if it has arrived.
    has_arrived : bool
        Whether the reply has reached the server in time.
    decoded : Model, optional
        The reply as the strategy has seen it.
    """

    client: int
    round: int
    sent: Model
    restored: Model
    received: Model
    trained: Model
    unit: float = 0.0
    has_restarted: bool = False
    is_saved: bool = True
    evicted: set[int] = field(default_factory=set)
    state: dict[str, Model] = field(default_factory=dict)
    updated: set[int] = field(default_factory=set)
    reference: Model = field(default_factory=dict)
    bytes_down: int = 0
    bytes_up: int = 0
    has_arrived: bool = False
    decoded: Model | None = None

    def __str__(self) -> str:
        return f"round {self.round}, client {self.client}"


@dataclass(frozen=True)
class Transfer:
    """One message with arrays; ``purpose`` is train, evaluate or late."""

    round: int
    direction: str
    purpose: str
    num_bytes: int
    dense_bytes: int


@dataclass
class Record:
    """All observations of one run.

    Attributes
    ----------
    calls, transfers : list
        In order. The transfers omit what a killed server has not checkpointed.
    refusals : list of int
        The client of each model that has arrived, but could not be decoded.
    means : dict
        By round, the mean that the strategy has received instead of the replies.
    models : dict
        By round, the global model before the server's edit.
    ledger : Ledger
        The ledger at the end of the run; None for plain Flower.
    leftovers : list of str
        How the process differs from before the run.
    warnings : list of str
        What the library has logged as warnings.
    """

    app: App
    calls: list[Call] = field(default_factory=list)
    transfers: list[Transfer] = field(default_factory=list)
    refusals: list[int] = field(default_factory=list)
    means: dict[int, Model] = field(default_factory=dict)
    models: dict[int, Model] = field(default_factory=dict)
    ledger: Any = None
    leftovers: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    @property
    def trainings(self) -> list[Call]:
        return [call for call in self.calls if call.trained]


def read_index(name: str) -> int:
    """Return the index in an array's name, as in ``a1`` or ``error/1.appended``."""
    return int(re.findall(r"\d+", name)[0])
