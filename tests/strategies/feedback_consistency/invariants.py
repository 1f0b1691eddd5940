"""Invariants that hold after every round, and after the final fault-free rounds."""

from __future__ import annotations

import numpy as np

from fl_lowrank.feedback_state.server import ServerFeedbackState
from tests.strategies.feedback_consistency.expected_state import Vector
from tests.strategies.feedback_consistency.oracle import Oracle
from tests.strategies.feedback_consistency.verdict import SERVER, TOLERANCE, flat


def check_round(oracle: Oracle, server_state: ServerFeedbackState) -> None:
    """Compare the state of every client and of the server with the oracle's."""
    for client in oracle.node_ids:
        oracle.end_call(client)
        oracle.compare(client)
        if not oracle.has_share:
            _check_error(oracle, client)
    members = {c: m for c, m in server_state.clients.items() if m.applied}
    applied = {c: m.applied for c, m in members.items()}
    if applied != oracle.last_applied:
        oracle.verdict.record_violation(
            "ids", f"applied {applied}, not {oracle.last_applied}"
        )
    weights = {c: m.num_examples for c, m in members.items()}
    if weights != oracle.weights:
        text = f"weights {weights}, not {oracle.weights}"
        oracle.verdict.record_violation("sum", text)
    if oracle.has_share:
        expected = sum(oracle.shares.values(), oracle.zero)
        found = flat(server_state.total, oracle.layout)
        oracle.verdict.close(SERVER, "sum", "its sum of memories", found, expected)


def _check_error(oracle: Oracle, client: str) -> None:
    """Check that all updates equal the applied part plus residual plus discarded."""
    _, memory, _ = oracle.actual(client)
    pending = oracle.expected_states[client].pending
    if pending is not None and pending.applied:
        memory = memory - pending.sent
    expected = oracle.started[client].error
    oracle.verdict.close(client, "sum", "what is left of updates", memory, expected)


def check_step(oracle: Oracle, before: Vector, after: Vector, scale: float) -> None:
    """Compare the model's change in a round of FedAvg with the mean update.

    If clients received an approximation of the global model, the global model first
    moves towards it, to the extent that their training corrects the difference.
    """
    missing = [turn.received - before for turn in oracle.averaged]
    other = max(missing, key=np.linalg.norm, default=oracle.zero)
    moved = after - before - scale * oracle.step
    examples = sum(turn.num_examples for turn in oracle.averaged)
    for turn in oracle.averaged if oracle.step.any() else ():
        replaced = before + scale * turn.sent / turn.weight
        moved -= np.nan_to_num(turn.corrected - replaced) * turn.num_examples / examples
    distance = np.abs(moved - oracle.part(other, moved) * other).max()
    if distance > TOLERANCE * max(1.0, np.abs(before).max()):
        oracle.verdict.record_violation("step", f"the model's is off by {distance:.2g}")
    oracle.step = oracle.zero


def check_agreement(oracle: Oracle, server_state: ServerFeedbackState) -> None:
    """Check that clients and server agree after fault-free rounds with all nodes.

    This reads the Contexts directly, and does not use the oracle's expected states.
    """
    total = oracle.zero
    for client in oracle.node_ids:
        number, memory, base = oracle.actual(client)
        applied = server_state.clients[client].applied
        if number:
            oracle.verdict.record_violation(
                "agreement", f"{client}: still pending {number:x}"
            )
        if base != applied:
            text = f"{client}: holds turn {base:x}, the server {applied:x}"
            oracle.verdict.record_violation("agreement", text)
        total = total + memory
    if oracle.has_share:
        found = flat(server_state.total, oracle.layout)
        oracle.verdict.close(SERVER, "agreement", "sum of memories", found, total)
