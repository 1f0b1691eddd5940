"""One model: a client decodes each model that it is sent, and the app receives it.

A model to train also holds the step-ahead: a fraction of the client's residual.
"""

from collections.abc import Iterator

import numpy as np

from tests.generated.app import CRASHES, NODE_CHANGES, App
from tests.generated.behaviors import to_real
from tests.generated.properties.compare import (
    compute_rounding,
    find_bounds,
    find_close,
    is_equal,
    is_identical,
    require,
    require_close,
)
from tests.generated.properties.conservation import read_state
from tests.generated.properties.history import Turn, list_turns
from tests.generated.record import Call, Record

_AHEAD = {"ef(ahead=0)": 0.0, "ef(ahead=1)": 1.0, "plain": 0.0}


def check_one_model(record: Record) -> Iterator[str]:
    app = record.app
    turns = {turn.call: turn for turn in list_turns(record)}
    _check_refusals(record)
    for call in record.calls:
        require(list(call.received) == list(call.sent), "other arrays", call)
        for index in call.sent:
            yield from _check_restored(app, call, index)
            yield from _check_received(app, call, turns.get(call), index)


def _check_refusals(record: Record) -> None:
    """Check that both ends hold the same reference, unless one of them has lost it.

    A fingerprint makes a client refuse a delta to another reference than its own.
    """
    in_context = record.app.storage == "context"
    out_of_step = set()
    for job in record.sent_jobs:
        if in_context and "restart" in job.mishaps:
            out_of_step.add(job.client)
        has_other_state = job.mishaps.intersection(NODE_CHANGES) - {"reconnection"}
        if has_other_state and record.app.replays:  # which need no proof
            out_of_step.add(job.client)
        if job.num_refusals:
            require(job.client in out_of_step, "references differ", job)
        if job.is_forgotten or (in_context and job.mishaps.intersection(CRASHES)):
            out_of_step.add(job.client)
        elif record.app.is_deployed and "lost request" in job.mishaps:
            out_of_step.add(job.client)  # the server guesses that the model has arrived
        elif job.num_runs:
            out_of_step.discard(job.client)


def _check_restored(app: App, call: Call, index: int) -> Iterator[str]:
    spec = app.arrays[index]
    # Flower's own mean may have turned integers into floats.
    is_float = call.sent[index].dtype.kind in "fc"
    if not (is_float and app.downlink) or spec.role in ("exact", "statistic"):
        is_same = is_equal(app, index, call.restored[index], call.sent[index])
        require(is_same, "an exact array has changed", f"{call}, array {index}")
        yield "exact array"


def _check_received(
    app: App, call: Call, turn: Turn | None, index: int
) -> Iterator[str]:
    spec = app.arrays[index]
    where = f"{call}, array {index}"
    if not spec.is_float:
        is_same = is_identical(call.received[index], call.restored[index])
        require(is_same, "wrong model received", where)
        return
    found, base = (to_real(model[index]) for model in (call.received, call.restored))
    shift = _compute_shift(app, turn, index)
    tolerance = compute_rounding(spec, found, base, shift)
    if "bfloat16" in app.feedback:  # the shift is computed in float32
        tolerance += 2.0**-23 * np.abs(shift).max(initial=0.0)
    expected = np.asarray(base + shift)
    # The step-ahead skips entries that it would move out of the array's range.
    low, high = find_bounds(base)
    low = max(low, 0.0) if (base >= 0.0).all() else low
    is_kept = (expected <= low + tolerance) | (expected >= high - tolerance)
    # It also skips old and new zeros, few values, probabilities and symmetric matrices.
    is_kept |= (base == 0.0) | (np.abs(expected) <= tolerance)
    is_kept |= len(np.unique(base)) <= 16
    is_kept |= any(np.allclose(base.sum(axis), 1.0, atol=1e-4) for axis in (0, -1))
    if base.ndim == 2 and base.shape == base.T.shape:
        rounding = max(tolerance, 1e-4 * np.abs(base).max(initial=0.0))
        is_kept |= find_close(base, base.T, rounding).all()
    # Positive entries between zeros may become variances, and keep their sign.
    is_kept |= (base > 0.0) & (expected < tolerance) & (base == 0.0).any()
    # Deltas get no step-ahead; the client goes by its previous reply.
    if turn and turn.follows_delta:
        is_kept |= find_close(found, base, tolerance).all()
    exempt = is_kept & find_close(found, base, tolerance)
    # Possible variances move by at most a tenth.
    limited = base + np.clip(shift, -0.1 * base, 0.1 * base)
    exempt |= (base > 0.0) & find_close(found, limited, tolerance)
    require_close(found, expected, tolerance, "wrong model received", where, exempt)
    yield "step-ahead" if np.any(shift) else "received model"


def _compute_shift(app: App, turn: Turn | None, index: int) -> np.ndarray | float:
    if turn is None or app.is_stateful:
        return 0.0
    factor = _AHEAD.get(app.feedback, 0.5) * turn.call.unit
    return factor * read_state(turn.last, index)
