"""Conservation: what a client has trained is what was delivered plus its residual.

The state before a call is the state after the client's last call that arrived, so a
wrong commit or rollback breaks the balance too.
"""

import math
from collections.abc import Iterator

import numpy as np

from tests.generated.app import CLIPPING_NORM, RESTARTS, SHARE_RATES, App
from tests.generated.behaviors import to_real
from tests.generated.properties.compare import (
    compute_rounding,
    find_bounds,
    find_clamped,
    find_close,
    find_corrected,
    is_equal,
    is_identical,
    may_be_delta,
    require,
    require_close,
)
from tests.generated.properties.history import Turn, list_turns
from tests.generated.record import Call, Record


def read_state(call: Call | None, index: int, prefix: str = "") -> np.ndarray | float:
    """Return a stored vector of an array after a call; 0 if there is none."""
    stored = {} if call is None else call.state.get(prefix, {})
    return to_real(stored[index]) if index in stored else 0.0


def read_message(app: App, turn: Turn, index: int) -> np.ndarray:
    """Return what a reply has added to the shared vector, in the stored units."""
    call = turn.call
    change = to_real(call.decoded[index]) - to_real(call.sent[index])
    change *= turn.weight / call.unit
    # An individual reply holds the shared vector too.
    return change if app.gets_mean else change - read_state(call, index)


def may_be_update(app: App, call: Call, index: int) -> bool:
    """Return False if the stored state shows that an array was sent exactly."""
    if app.feedback == "plain" or not call.unit:
        return True
    return index in (call.updated if app.is_stateful else call.state.get("", {}))


def check_conservation(record: Record) -> Iterator[str]:
    app = record.app
    turns = {turn.call: turn for turn in list_turns(record)}
    for call, turn in turns.items():
        is_seen = call.decoded is not None
        # FedBuff drops the replies that arrive together with its last version.
        if is_seen or app.front_end != "FedBuff":
            require(is_seen == turn.is_accepted, "reply accepted or rejected", call)
        if not call.unit:
            continue  # sent without error feedback; the next call checks the state
        if app.clips and is_seen:
            yield _check_clipped_update(call)
        if app.edit in RESTARTS and is_seen and call.round > 2 and turn.last is None:
            yield "restart"  # the balance below then holds without a residual
        for index in call.trained:
            if app.is_stateful and app.arrays[index].is_float:
                yield from _check_shared_vector(app, turn, turns.get(turn.last), index)
            if is_seen:
                yield from _check_array(app, turn, index)


def _check_clipped_update(call: Call) -> str:
    """Check that neither the residual nor the compressor has lengthened an update."""
    changes = (to_real(call.decoded[i]) - call.sent[i] for i in call.trained)
    norm = math.hypot(*map(np.linalg.norm, changes))
    require(norm < 1.001 * CLIPPING_NORM, "a clipped update is too long", call)
    return "clipped update"


def _check_array(app: App, turn: Turn, index: int) -> Iterator[str]:
    call, spec = turn.call, app.arrays[index]
    where, decoded = f"{call}, array {index}", call.decoded[index]
    if spec.role == "personal":
        is_kept = _is_as_sent(app, call, index)
        require(is_kept, "a personal array has changed", where)
        return
    must_be_exact = not spec.is_float or spec.role in ("exact", "statistic")
    if app.feedback == "plain" and not must_be_exact:
        require(not call.state, "a residual without error feedback", where)
    elif must_be_exact or not may_be_update(app, call, index):
        # An array that is sent exactly drops its residual. If training has not changed
        # it, the server keeps its own values.
        trained = call.trained[index]
        is_unchanged = index in call.received and is_equal(
            app, index, trained, call.received[index]
        )
        is_exact = (
            is_equal(app, index, decoded, trained)
            or (is_unchanged and _is_as_sent(app, call, index))
            or (not must_be_exact and _has_rounding_undone(call, index))
        )
        require(is_exact, "an array without a residual is not exact", where)
        yield "exact array"
    elif not app.is_stateful:
        _check_residual(app, turn, index)
        yield "residual"
        if index in call.decays:
            yield "decay factor"


def _has_rounding_undone(call: Call, index: int) -> bool:
    """Return whether only entries differ that a narrower dtype has left unchanged."""
    x, y = call.received.get(index), call.trained[index]
    if x is None or x.shape != y.shape or y.dtype.kind != "f":
        return False
    return any(
        is_identical(y.astype(dtype), y)
        and is_identical(call.decoded[index], np.where(x.astype(dtype) == y, x, y))
        for dtype in (np.float16, np.float32)
    )


def _is_as_sent(app: App, call: Call, index: int) -> bool:
    return is_equal(app, index, call.decoded[index], call.sent[index])


def _check_residual(app: App, turn: Turn, index: int) -> None:
    call, spec, rate = turn.call, app.arrays[index], turn.call.unit
    decoded, trained = to_real(call.decoded[index]), to_real(call.trained[index])
    sent, received = (to_real(m[index]) for m in (call.sent, call.received))
    stored = read_state(turn.last, index)
    waits = ((trained == received) | (trained == 0.0)) & (not app.gets_mean)
    waits &= stored == read_state(call, index)
    before = rate * np.where(waits | ("decay" not in app.feedback), 1.0, 0.5) * stored
    after = rate * read_state(call, index)
    tolerance = compute_rounding(spec, decoded, trained, sent, received, before, after)
    factor = 1.0 - call.decays.get(index, 0.0)
    bases = [(factor * sent, factor * received)]
    if may_be_delta(app, call, follows_delta=turn.follows_delta):
        bases.append((0.0, 0.0))
    candidates = [to + trained - start + before - after for to, start in bases]
    if "bfloat16" in app.feedback:  # the sum and the residual are rounded to 8 bits
        sums = (np.abs(trained - start + before) + np.abs(after) for _, start in bases)
        tolerance += 2.0**-8 * max(x.max(initial=0.0) for x in sums)
    if np.any((trained >= 0.0) & (before < 0.0)) and not np.any(after):
        # A lossless update omits a residual that would endanger positive values.
        candidates += [x - before for x in candidates]
    # The server keeps an array within the bounds that its client has clamped it to.
    is_clamped = find_clamped(call, index)
    low, high = find_bounds(trained)
    candidates = [np.where(is_clamped, x.clip(low, high), x) for x in candidates]
    where = f"{call}, array {index}"
    # An entry that arrives exactly has no residual, like an array that does.
    exempt = find_corrected(call, index) & (after == 0.0)
    if is_identical(trained.astype(np.float16), trained):
        # An entry that was only rounded to the client's dtype counts as unchanged.
        is_rounded = received.astype(np.float16) == trained
        unchanged = sent + before - after
        exempt |= is_rounded & find_close(decoded, unchanged, tolerance)
    best = max(
        candidates, key=lambda x: (find_close(decoded, x, tolerance) | exempt).sum()
    )
    kind = "the residual does not balance"
    require_close(decoded, best, tolerance, kind, where, exempt)


def _check_shared_vector(
    app: App, turn: Turn, last: Turn | None, index: int
) -> Iterator[str]:
    """Check that the client has added to its vector what the server has received.

    Such a client stores its state before the commit, so each call shows the last one.
    """
    call, spec, where = turn.call, app.arrays[index], f"{turn.call}, array {index}"
    if index not in call.updated or spec.role == "personal":
        return
    found, message, exempt, terms = read_state(call, index), 0.0, False, []
    shared, error = (read_state(turn.last, index, key) for key in ("", "error"))
    if last is not None and index in last.call.updated:
        if last.call.decoded is None:
            return
        message, exempt = read_message(app, last, index), find_clamped(last.call, index)
        exempt = exempt | find_corrected(last.call, index)
        if not app.gets_mean:  # an unchanged entry shows no message
            exempt |= to_real(last.call.trained[index]) == to_real(
                last.call.received[index]
            )
        error = error - shared - message
        factor = last.weight / last.call.unit
        models = last.call.decoded, last.call.sent
        terms = [factor * to_real(model[index]) for model in models]
    expected = shared + SHARE_RATES[app.feedback] * message + np.zeros_like(found)
    tolerance = compute_rounding(spec, found, shared, *terms)
    require_close(found, expected, tolerance, "shared vectors differ", where, exempt)
    yield "shared vector"
    if app.feedback.startswith("efdiana"):
        factor = turn.weight / call.unit
        y, x = (factor * to_real(m[index]) for m in (call.trained, call.received))
        found, kind = read_state(call, index, "error"), "the residual does not balance"
        tolerance = compute_rounding(spec, found, shared, error, x, y, *terms)
        require_close(found, error + y - x, tolerance, kind, where, exempt)
        yield "residual"
