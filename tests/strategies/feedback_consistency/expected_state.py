"""A reference implementation of one client's error-feedback state.

`ExpectedState` is dense and float64. It is computed from the updates that the server
applied and the faults that occurred, independently of how client and server detect
these through the protocol.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import NDArray

from fl_lowrank.wire.requests import Request, RequestId

Vector = NDArray[np.float64]


@dataclass(eq=False)
class ClientUpdate:
    """One update that a client has computed and encoded.

    Attributes
    ----------
    client, request_id, number, base, payload
        Read from the reply as the client sent it.
    num_examples : float
        The number of examples that the training function reported.
    weight : float
        The weight of the update, according to the request.
    received : Vector
        The model that the training function received.
    update : Vector
        ``weight / scale * (trained - received)``.
    sent : Vector
        The payload, decoded.
    move : Vector
        The change of the client's state if the update is applied.
    before : Vector
        The expected state from which the update was computed.
    left : Vector
        The fraction of that state that remained after decay, for each entry.
    corrected : Vector
        The trained values that the reply's corrections set; NaN for all other entries.
    saved : bool
        Whether the client saved its state after this update.
    counted : bool
        Whether the update is included in `ErrorSums.updates`.
    applied : bool
        Whether the server has committed the update.
    forgotten : bool
        Whether the client later lost the state that held the update.
    committed, undone : Ticket, optional
        The newest request ID when the server applied the update, and when a restart
        undid it. A delayed request from that interval still acknowledges the update.
    """

    client: str
    request_id: RequestId
    number: int
    base: int
    payload: bytes
    num_examples: float
    weight: float
    received: Vector
    update: Vector
    sent: Vector
    move: Vector
    before: Vector
    left: Vector
    corrected: Vector
    saved: bool = False
    counted: bool = False
    applied: bool = False
    forgotten: bool = False
    committed: RequestId = (0, 0)
    undone: RequestId = (0, 0)

    def arrived(self, request: Request) -> bool:
        """Return whether the update is applied, or was when the request was created."""
        return self.applied or self.has_stale_ack(request)

    def has_stale_ack(self, request: Request) -> bool:
        return not self.applied and self.committed < request.request_id <= self.undone


@dataclass
class ErrorSums:
    """The running sums of error feedback, from which the residual follows."""

    updates: Vector
    applied: Vector
    discarded: Vector
    causes: list[str] = field(default_factory=list)

    @property
    def error(self) -> Vector:
        return self.updates - self.applied - self.discarded


@dataclass(frozen=True)
class ExpectedState:
    """The state that a client is expected to have.

    Attributes
    ----------
    memory : Vector
        The residual or shared vector. A residual includes the pending update.
    generation : int, optional
        The state generation of the last request served.
    base : int
        The ID of the last committed update; 0 after a reset.
    pending : ClientUpdate, optional
        The update that the server has not acknowledged yet.
    diverged : frozenset of Ticket
        Requests whose updates the server applied but the client did not save, or lost.
        The next request that is newer than one of them must make the client discard its
        state.
    seen : Ticket
        The newest request served.
    undone_turns : tuple of ClientUpdate
        Updates that were applied but never saved, and that a restart undid before the
        client was notified. A delayed request may still acknowledge them.
    """

    memory: Vector
    generation: int | None = None
    base: int = 0
    pending: ClientUpdate | None = None
    diverged: frozenset[RequestId] = frozenset()
    seen: RequestId = (0, 0)
    undone_turns: tuple[ClientUpdate, ...] = ()

    def emptied(self) -> ExpectedState:
        return ExpectedState(
            np.zeros_like(self.memory), self.generation, seen=self.seen
        )

    def settled(
        self, request: Request, *, has_share: bool
    ) -> tuple[ExpectedState, Vector, str]:
        """Return the state after a request, the discarded vector, and the reason.

        With classic error feedback, an undelivered update is discarded and the earlier
        residual is kept.
        """
        lost, cause = np.zeros_like(self.memory), ""
        now = replace(self, seen=request.request_id, generation=request.generation)
        if has_share and request.generation != self.generation:
            return now.emptied(), self.memory, "epoch"
        if now.pending is not None:
            arrived = now.pending.arrived(request)
            if now.pending.has_stale_ack(request):
                now = replace(now, diverged=now.diverged | {now.pending.undone})
            memory, base = now.memory, now.base
            if arrived:
                memory, base = memory + now.pending.move, now.pending.number
            elif not has_share:
                memory, cause = now.pending.before, "not delivered"
                lost = now.memory - memory
            now = replace(now, memory=memory, base=base, pending=None)
        misled = {g.undone for g in now.undone_turns if g.has_stale_ack(request)}
        left = {
            request_id
            for request_id in now.diverged
            if request_id >= request.request_id
        }
        if misled or left != now.diverged:
            cause = "estranged" if now.memory.any() else cause
            emptied = replace(now.emptied(), diverged=frozenset(left | misled))
            return emptied, now.memory + lost, cause
        return now, lost, cause
