"""Every client gets its model precisely: new, late, or with a personal model."""

from collections.abc import Iterator
from itertools import takewhile

import numpy as np

from tests.generated.app import DELAYS, App
from tests.generated.behaviors import select_initial_arrays, to_real
from tests.generated.properties.compare import (
    FRAMING_BYTES,
    compute_rounding,
    is_equal,
    require,
    require_close,
)
from tests.generated.properties.targets import compute_distance
from tests.generated.record import Call, Record

_FIRST_NMSE = 0.0005
#: The guaranteed errors of the downlink's compressors, relative to the delta.
_MAX_NMSE = {
    "waterfill(nmse=0.02)": 0.02,
    "waterfill(ratio=0.03, nmse=0.3)": 0.3,
    "topk(fraction=0.3)": 0.7,
}


def check_every_client(record: Record) -> Iterator[str]:
    app = record.app
    last_numbers: dict[int, int] = {}
    for number, call in enumerate(record.calls):
        last = last_numbers.get(call.client)
        last_numbers[call.client] = number
        is_initial = call.round == 1 and bool(call.trained) and last is None
        if last is None and _follows_late_model(record, call):
            yield "stored first model"  # so this model is a delta, like the others'
        elif last is None:
            # A late client that has the initial model receives deltas, like the others.
            if is_initial or not select_initial_arrays(app, call.client):
                yield from _check_first_model(app, call)
        elif app.has_ordinary_weights and app.downlink in _MAX_NMSE:
            yield _check_delta(app, call, record.calls[:number], last)
        if is_initial and _uses_initial_arrays(app):
            yield from check_initial_arrays(app, call)
        if app.downlink == "f16()":
            yield from _check_fresh_model(app, call, record.calls[: number + 1])


def _follows_late_model(record: Record, call: Call) -> bool:
    """Return whether a client has stored a model before, in a job that was too late."""
    own = (job for job in record.sent_jobs if job.client == call.client)
    earlier = takewhile(lambda job: job.call is not call, own)
    return any(job.mishaps.intersection(DELAYS) for job in earlier)


def _is_like_first(app: App, call: Call, index: int) -> bool:
    """Return whether an array is as precise as a first message must be."""
    is_finite = np.isfinite(to_real(call.sent[index]))
    found, sent = (to_real(m[index])[is_finite] for m in (call.restored, call.sent))
    rounding = compute_rounding(app.arrays[index], sent) * sent.size**0.5
    limit = _FIRST_NMSE**0.5 * np.linalg.norm(sent) + rounding
    return bool(np.linalg.norm(found - sent) <= limit)


def _check_first_model(app: App, call: Call) -> Iterator[str]:
    for index in call.sent:
        if app.arrays[index].is_float and app.downlink is not None:
            where = f"{call}, array {index}"
            require(_is_like_first(app, call, index), "a first model is coarse", where)
            yield "first model" if call.round == 1 else "late first model"


def _uses_initial_arrays(app: App) -> bool:
    """Return whether the clients with initial arrays have nearly all of the model."""
    has_small_head = app.has_ordinary_weights and np.prod(app.arrays[-1].shape) < 400
    is_held = app.initial_arrays != "body" or has_small_head
    return is_held and app.downlink is True and app.own_models == "none"


def check_initial_arrays(app: App, call: Call) -> Iterator[str]:
    """Check that a client receives only the initial arrays that it does not have."""
    own = select_initial_arrays(app, call.client)
    for index, x in own.items():
        is_kept = is_equal(app, index, call.restored[index], x)
        require(is_kept, "an initial array has changed", f"{call}, array {index}")
    if own and app.has_ordinary_weights:
        missing = sum(x.nbytes for i, x in call.sent.items() if i not in own)
        is_small = call.bytes_down <= missing + 2 * FRAMING_BYTES
        require(is_small, "initial arrays are sent", f"{call}: {call.bytes_down} bytes")
        yield "initial arrays"


def _check_delta(app: App, call: Call, earlier: list[Call], last: int) -> str:
    """Check that no error outlasts a delta, beyond what its compressor may leave.

    The delta starts at what the client has stored, or at what it has replayed since.
    """
    previous = earlier[last]
    starts = [previous.restored, previous.reference]
    if app.replays:
        starts += [other.reference for other in earlier[last:]]
    distance = max(compute_distance(call.sent, start) for start in starts if start)
    error = compute_distance(call.sent, call.restored)
    if not compute_distance(call.sent, previous.sent):
        limit, label = compute_distance(call.sent, previous.restored), "same model"
        if previous.reference and compute_distance(
            previous.restored, previous.reference
        ):
            # A first message ends with a precise delta that is not stored.
            limit = max(limit, _MAX_NMSE[app.downlink] * distance)
    else:
        limit, label = _MAX_NMSE[app.downlink] * distance, "delta"
    is_precise = error <= 1.001 * limit
    # A client starts again, as a new one, if FedAdam has widened the arrays. It may do
    # so if it has missed a model.
    is_wider = call.restored[0].dtype != previous.restored[0].dtype
    is_behind = call.completed_rounds > previous.completed_rounds + 1
    if is_wider or is_behind or app.mishaps or app.resume_after:
        is_precise |= all(_is_like_first(app, call, index) for index in call.sent)
        label = "catching up"
    require(is_precise, "a client keeps an error", f"{call}: {error:.3g} > {limit:.3g}")
    return label if app.own_models == "none" else "own model"


def _check_fresh_model(app: App, call: Call, calls: list[Call]) -> Iterator[str]:
    """With so precise a downlink, arrays of any kind show whether a client lags."""
    for index, x in call.sent.items():
        spec = app.arrays[index]
        if spec.is_float and spec.role != "downlink rule":
            history = [to_real(c.sent[index]) for c in calls if index in c.sent]
            largest = max(np.abs(x[np.isfinite(x)]).max(initial=0.0) for x in history)
            tolerance = 2.0**-10 * largest + compute_rounding(spec, largest)
            found = to_real(call.restored[index])
            where = f"{call}, array {index}"
            require_close(found, to_real(x), tolerance, "the model is stale", where)
            yield "fresh model"
