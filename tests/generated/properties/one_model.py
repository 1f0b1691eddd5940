"""One model: a client's reference equals the server's, and the app receives it.

A model to train also holds the step-ahead: a fraction of the client's residual.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from tests.generated.app import App
from tests.generated.behaviors import to_real
from tests.generated.properties.compare import (
    compute_rounding,
    find_bounds,
    find_close,
    is_identical,
    may_be_delta,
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
    largest: dict[int, float] = {}  # the largest entry of each array so far
    for call in record.calls:
        require(list(call.received) == list(call.sent.model), "other arrays", call)
        if call.is_approximate:  # `tests.generated.test_changing_models` checks these
            continue
        for index, x in call.sent.reference.items() if call.reference else ():
            is_same = is_identical(call.reference.get(index, np.array([None])), x)
            require(is_same, "references differ", f"{call}, array {index}")
            yield "reference"
        for index, x in call.sent.model.items():
            if app.arrays[index].is_float:
                size = np.abs(np.nan_to_num(to_real(x), neginf=0.0)).max(initial=0.0)
                largest[index] = max(largest.get(index, 0.0), size)
            turn = turns.get(call)
            yield from _check_received(app, call, turn, index, largest.get(index, 0.0))


def _check_received(
    app: App, call: Call, turn: Turn | None, index: int, largest: float
) -> Iterator[str]:
    spec, where = app.arrays[index], f"{call}, array {index}"
    is_compressed = call.reference and index in call.sent.reference
    if not spec.is_float:
        if is_compressed and call.sent.model[index].dtype.kind == "f":
            return  # Flower's own mean has turned these integers into floats
        is_same = is_identical(call.received[index], call.sent.model[index])
        require(is_same, "an exact array has changed", where)
        return
    found, sent = to_real(call.received[index]), to_real(call.sent.model[index])
    is_compressed = is_compressed and spec.role not in ("exact", "statistic")
    shift = _compute_shift(app, turn, index)
    tolerance = compute_rounding(spec, found, sent, shift)
    if "bfloat16" in app.feedback:  # the shift is computed in float32
        tolerance += 2.0**-23 * np.abs(shift).max(initial=0.0)
    is_precise = app.downlink == "f16()" and spec.role != "downlink rule"
    if is_compressed and is_precise and call.round > 1 and not np.any(shift):
        # So precise a downlink shows whether clients follow the global model.
        error = 2.0**-10 * largest + tolerance
        require_close(found, sent, error, "the model is stale", where)
        yield "fresh model"
    if is_compressed and call.sent.is_ahead:
        return  # a further delta leads from the reference to the received model
    base = to_real(call.sent.reference[index]) if is_compressed else sent
    expected = np.asarray(base + shift)
    # The step-ahead skips entries that it would move out of the array's range.
    low, high = find_bounds(base)
    low = max(low, 0.0) if (base >= 0.0).all() else low
    is_kept = (expected <= low + tolerance) | (expected >= high - tolerance)
    # It also skips zeros, possible variances that it would change much, and few values.
    is_kept |= (base == 0.0) | ((base > 0.0) & (np.abs(shift) > 0.099 * base))
    is_kept |= len(np.unique(base)) <= 16
    # Deltas get no step-ahead; the client goes by its previous reply.
    if turn and any(c and may_be_delta(app, c) for c in (turn.previous, turn.last)):
        is_kept |= find_close(found, base, tolerance).all()
    exempt = is_kept & find_close(found, base, tolerance)
    require_close(found, expected, tolerance, "wrong model received", where, exempt)
    yield "step-ahead" if np.any(shift) else "received model"


def _compute_shift(app: App, turn: Turn | None, index: int) -> np.ndarray | float:
    if turn is None or app.has_share:
        return 0.0
    factor = _AHEAD.get(app.feedback, 0.5) * turn.call.unit
    return factor * read_state(turn.last, index)
