"""An oracle for the error-feedback state of the clients and the server.

`Oracle` observes the requests and replies at each client, the results of the training
function, the saved Contexts, and the updates that the server commits. From these it
computes a dense `ExpectedState` for each client and the server's aggregated state, and
records each deviation of the real states in a `Verdict`.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from flwr.app import Context

from fl_lowrank.clients.storage import default
from fl_lowrank.feedback import Diana, Feedback
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.feedback_state.server import StagedUpdate
from fl_lowrank.model.codec import Layout
from fl_lowrank.wire.requests import Reply, Request, RequestId
from tests.strategies.feedback_consistency.expected_state import (
    ClientUpdate,
    ErrorSums,
    ExpectedState,
    Vector,
)
from tests.strategies.feedback_consistency.verdict import Verdict, flat


@dataclass
class Call:
    """One request that a client app has handled."""

    client: str
    request: Request
    context: Context
    refused: bool
    turn: ClientUpdate | None


@dataclass(frozen=True)
class Snapshot:
    """The oracle's view of the server at a checkpoint."""

    num_applied: int
    tables: tuple[dict[str, Any], ...]


class Oracle:
    """Tracks the expected state throughout one run.

    Parameters
    ----------
    feedback : Feedback
        Only its flags are used, and its rate if it has one.
    layout : Layout
        The compressed arrays.
    contexts : dict
        The grid's Contexts by node ID; only read.
    node_ids : dict
        By client key.
    per_node : bool
        Whether the server stores each client's vector.
    """

    def __init__(
        self,
        feedback: Feedback,
        layout: Layout,
        contexts: dict[int, Context],
        node_ids: dict[str, int],
        *,
        per_node: bool = False,
    ) -> None:
        self.per_node = per_node
        self.has_share = feedback.has_share
        #: DIANA moves the shared vector by this fraction of what is sent.
        self.rate = feedback.rate if isinstance(feedback, Diana) else None
        self.layout = layout
        sizes = [t.numel for t in layout.values()]
        self.zero = np.zeros(sum(sizes))
        self.ends = np.cumsum(sizes)[:-1]
        self.contexts = contexts
        self.node_ids = node_ids
        self.clock: Callable[[], float] = time.time
        self.verdict = Verdict()
        self.events: Counter[str] = Counter()
        self.expected_states = {c: ExpectedState(self.zero) for c in node_ids}
        self.started = {
            c: ErrorSums(self.zero.copy(), self.zero.copy(), self.zero.copy())
            for c in node_ids
        }
        self.turns: dict[tuple[str, RequestId, int, bytes], ClientUpdate] = {}
        self.numbers: dict[int, ClientUpdate] = {}
        self.last_ticket: RequestId = (0, 0)
        # The server's expected state, by client.
        self.shares: dict[str, Vector] = {}
        self.last_applied: dict[str, int] = {}
        self.weights: dict[str, float] = {}  # weights in the aggregated state
        self.newest: dict[str, RequestId] = {}  # request of the last applied update
        self.history: list[ClientUpdate] = []  # applied updates, in order
        self.claimed: list[ClientUpdate] = []
        self.step = self.zero  # this round's mean update, divided by the scale
        self.averaged: list[ClientUpdate] = []  # the updates in that mean
        self.cause_of_reset = False
        self._calls: dict[str, Call] = {}

    def move(self, sent: Vector) -> Vector:
        """Return the change of a client's state if the server applies ``sent``."""
        if not self.has_share:
            return -sent
        return sent if self.rate is None else self.rate * sent

    # --- client events

    def begins(self, client: str, *, lost_memory: bool) -> None:
        """Record that a client is about to handle a message."""
        self.end_call(client, compare=not lost_memory)
        if lost_memory:
            self._lose(client)

    def _lose(self, client: str) -> None:
        state = self.expected_states[client]
        self._discard(client, _committed_state(state), "lost")
        for turn in self.turns.values():
            if turn.client == client and turn.saved:
                turn.forgotten = True
        if self.last_applied.get(client) or state.pending is not None:
            self.cause_of_reset = True
        # The new state lacks the update that the server last applied, so the client
        # detects the divergence from any request that acknowledges that update.
        named = {self.newest[client]} if client in self.newest else set()
        self.expected_states[client] = ExpectedState(
            self.zero, diverged=frozenset(named)
        )

    def handled(self, call: Call) -> None:
        """Check what a client has done with a request."""
        memory = self.expected_states[call.client]
        expired = self.clock() > call.request.deadline
        expected = expired or call.request.request_id <= memory.seen
        if expected != call.refused:
            what = "refused" if call.refused else "served"
            self.verdict.record_violation(
                "tickets",
                f"{call.client} {what} {call.request.request_id} after {memory.seen}",
            )
        if call.refused:
            self.events["refused"] += 1
            return
        after, _, _ = memory.settled(call.request, has_share=self.has_share)
        if call.turn is not None:
            call.turn.before = after.memory
            self._register(call.turn)
        self._calls[call.client] = call

    def end_call(self, client: str, *, compare: bool = True) -> None:
        """Advance the expected state if the client saved the state of its last call."""
        call = self._calls.pop(client, None)
        if call is None or self.contexts[self.node_ids[client]] is not call.context:
            return
        state = self.expected_states[client]
        after, dropped, cause = state.settled(call.request, has_share=self.has_share)
        if state.pending is not None and state.pending.has_stale_ack(call.request):
            self._discard(client, state.pending.sent, "undone")
        if cause:
            self._discard(client, dropped, cause)
        if (turn := call.turn) is not None:
            turn.saved = True
            self._count(turn)
            memory = after.memory
            if not self.has_share:
                if compare:
                    turn.left = self._left(turn)
                memory = turn.left * turn.before + turn.update
                # A corrected entry leaves no residual.
                memory = np.where(np.isnan(turn.corrected), memory, turn.sent)
                self.started[client].discarded += turn.before + turn.update - memory
            after = replace(after, memory=memory, pending=turn)
        self.expected_states[client] = after
        if compare:
            self.compare(client)

    def _left(self, turn: ClientUpdate) -> Vector:
        """Estimate the fraction of each array's residual that remained after decay.

        Only the client knows the decay. It is one number in [0, 1] for each array, so
        `compare` still detects any other deviation.
        """
        _, memory, _ = self.actual(turn.client)
        return self.part(turn.before * np.isnan(turn.corrected), memory - turn.update)

    def part(self, whole: Vector, found: Vector) -> Vector:
        """Fit ``found = c * whole``, with c in [0, 1] per array; return c per entry."""
        parts = []
        for x, y in zip(
            np.split(whole, self.ends), np.split(found, self.ends), strict=True
        ):
            part = x @ y / (x @ x) if x.any() else 1.0
            parts.append(np.full(len(x), np.clip(part, 0.0, 1.0)))
        return np.concatenate(parts)

    def _register(self, turn: ClientUpdate) -> None:
        self.verdict.scale_with(turn.client, turn.update, turn.sent, turn.before)
        if self.numbers.setdefault(turn.number, turn) is not turn:
            self.verdict.record_violation(
                "ids", f"{turn.client} reuses number {turn.number:x}"
            )
        self.turns[turn.client, turn.request_id, turn.number, turn.payload] = turn

    def _count(self, turn: ClientUpdate) -> None:
        turn.counted = True
        self.started[turn.client].updates += turn.update

    def _discard(self, client: str, what: Vector, cause: str) -> None:
        self.started[client].discarded += what
        self.started[client].causes.append(cause)
        self.events[f"gave up, {cause}"] += 1

    # --- server events

    def opened(self, request_id: RequestId) -> None:
        """Check that request IDs increase."""
        if not request_id > self.last_ticket:
            self.verdict.record_violation(
                "tickets", f"{request_id} opened after {self.last_ticket}"
            )
        self.last_ticket = request_id

    def claim(self, client: str, reply: Reply) -> None:
        """Record a reply that the server has accepted for this round."""
        turn = self.turns.get((client, reply.request_id, reply.update_id, reply.lossy))
        if turn is None:
            self.verdict.record_violation(
                "accept", f"a reply that {client} has never sent"
            )
        else:
            self.claimed.append(turn)

    def commit(self, staged: Iterable[StagedUpdate]) -> None:
        """Update the expected state with what the server is about to commit."""
        for client in self.node_ids:
            self.end_call(client)
        found = [(s.client, s.update_id, s.weight) for s in staged]
        wanted = [(t.client, t.number, t.weight) for t in self.claimed]
        if found != wanted:
            self.verdict.record_violation(
                "accept", f"committed {found}, claimed {wanted}"
            )
        for turn in self.claimed:
            if self.per_node and turn.base == 0:
                self.shares.pop(turn.client, None)  # the client rejoins
                self.last_applied.pop(turn.client, None)
        before = sum(self.shares.values(), self.zero)
        for turn in self.claimed:
            self._apply(turn)
        self.step = self._mean(before)
        self.averaged = self.claimed
        self.claimed = []

    def _mean(self, before: Vector) -> Vector:
        """Return the mean update of the round.

        Residuals are weighted by this round's numbers of examples, like updates.
        """
        examples = sum(t.num_examples for t in self.claimed)
        arrived = sum(t.weight for t in self.claimed)
        if not self.has_share:
            sent = (t.sent * (t.num_examples / t.weight) for t in self.claimed)
            return sum(sent, self.zero) / examples
        members = sum(self.weights.values())
        # With per-client state, each vector is weighted by its current examples.
        now = {t.client: t.num_examples / t.weight for t in self.claimed}
        if self.rate is not None and self.per_node:
            sent = sum((now[t.client] * t.sent for t in self.claimed), self.zero)
            return before / members + sent / examples
        if self.rate is not None:
            sent = sum((t.sent for t in self.claimed), self.zero)
            return before / members + sent / arrived
        if self.per_node:
            moved = (now[t.client] * self.shares[t.client] for t in self.claimed)
            return sum(moved, self.zero) / examples
        mean = sum(self.shares.values(), self.zero) / members
        return mean * (arrived / members)  # scaled by the participating fraction

    def _apply(self, turn: ClientUpdate) -> None:
        client, started = turn.client, self.started[turn.client]
        self.events["applied"] += 1
        if turn.applied:
            self.verdict.record_violation(
                "accept", f"{client}: the same turn applied twice"
            )
        is_pending = self.expected_states[client].pending is turn
        if not is_pending:
            self._mark_diverged(turn)
        turn.applied, turn.committed = True, self.last_ticket
        self.history.append(turn)
        started.applied += turn.sent
        if self.has_share:
            share = self.shares.get(client, self.zero)
            what = "the memory it was made with"
            self.verdict.close(client, "accept", what, turn.before, share)
            if turn.base != self.last_applied.get(client, 0):
                self.verdict.record_violation(
                    "accept", f"{client}: base {turn.base:x} is wrong"
                )
            self.shares[client] = share + turn.move
        self.last_applied[client] = turn.number
        self.newest[client] = turn.request_id
        self.weights[client] = turn.weight

    def _mark_diverged(self, turn: ClientUpdate) -> None:
        """Record an applied update that its client did not save, or has lost."""
        client = turn.client
        if turn.saved and not turn.forgotten:
            text = f"{client}: a turn that was taken back is applied, {turn.request_id}"
            self.verdict.record_violation("accept", text)
        self.events["applied, but not saved"] += 1
        self.cause_of_reset = True
        if not turn.counted:
            self._count(turn)
            self._discard(client, turn.update, "not saved")
        self.started[client].discarded -= turn.sent  # this part was delivered
        state = self.expected_states[client]
        diverged = state.diverged | {turn.request_id}
        self.expected_states[client] = replace(state, diverged=diverged)

    def checkpoint(self) -> Snapshot:
        """Return a snapshot of the server's expected state."""
        tables = (self.shares, self.last_applied, self.weights, self.newest)
        return Snapshot(len(self.history), tuple(map(dict, tables)))

    def restart(self, snapshot: Snapshot) -> None:
        """Restore a snapshot, and undo the updates that were applied after it.

        A client that holds such an update as pending rolls it back. A client that has
        committed it has diverged from the server and must discard its state. A client
        that neither saved the update nor received its acknowledgment keeps its state.
        """
        for client in self.node_ids:
            self.end_call(client)
        self.events["restart"] += 1
        undone = self.history[snapshot.num_applied :]
        self.events["undone"] += len(undone)
        del self.history[snapshot.num_applied :]
        for turn in undone:
            turn.applied, turn.undone = False, self.last_ticket
            self.started[turn.client].applied -= turn.sent
            state = self.expected_states[turn.client]
            if state.pending is turn:
                continue
            self._discard(turn.client, turn.sent, "undone")
            if not turn.saved and turn.request_id in state.diverged:
                now = replace(state, undone_turns=(*state.undone_turns, turn))
                diverged = state.diverged - {turn.request_id}
            else:
                now, diverged = (
                    state,
                    state.diverged | {self.last_ticket},
                )
            self.expected_states[turn.client] = replace(now, diverged=diverged)
        tables = (dict(table) for table in snapshot.tables)
        self.shares, self.last_applied, self.weights, self.newest = tables
        self.cause_of_reset = True
        # The server may have stopped in the middle of a round.
        self.claimed, self.step = [], self.zero

    def roll_back(self) -> None:
        """Discard the replies that were accepted in this round."""
        self.claimed = []

    def reset(self) -> None:
        """Start a new state generation, and check that the reset has a cause."""
        self.events["reset"] += 1
        if not self.cause_of_reset:
            self.verdict.record_violation(
                "reset", "all memories are reset without a cause"
            )
        self.cause_of_reset = False
        self.shares.clear()
        self.last_applied.clear()
        self.weights.clear()

    # --- saved client state

    def compare(self, client: str) -> None:
        """Compare a client's saved state with the expected one."""
        state = self.expected_states[client]
        number, tensors, base = self.actual(client)
        self.verdict.close(client, "memory", "its memory", tensors, state.memory)
        saved = default.load_from_context(self.contexts[self.node_ids[client]])
        if (seen := (0, 0) if saved is None else saved.seen) != state.seen:
            self.verdict.record_violation(
                "tickets", f"{client}: seen {seen}, not {state.seen}"
            )
        wanted = 0 if state.pending is None else state.pending.number
        if number != wanted:
            self.verdict.record_violation(
                "ids", f"{client}: pending {number:x}, not {wanted:x}"
            )
        if self.has_share and base != state.base:
            self.verdict.record_violation(
                "ids", f"{client}: base {base:x}, not {state.base:x}"
            )

    def actual(self, client: str) -> tuple[int, Vector, int]:
        """Return the pending update's ID, the vector and the base of a saved state."""
        memory = default.load_from_context(self.contexts[self.node_ids[client]])
        if memory is None:
            return 0, self.zero, 0
        pending = memory.pending[0] if memory.pending is not None else 0
        return pending, self.vector_of(memory), memory.base

    def vector_of(self, memory: ClientState) -> Vector:
        """Return a state as a vector; add the pending update to a stored residual."""
        found = flat(memory.tensors, self.layout)
        if self.has_share or memory.pending is None:
            return found
        return found + self.numbers[memory.pending[0]].sent


def _committed_state(state: ExpectedState) -> Vector:
    pending = state.pending
    if pending is None or not pending.applied:
        return state.memory
    return state.memory + pending.move
