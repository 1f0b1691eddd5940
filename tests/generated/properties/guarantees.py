"""Checks docs/reference/guarantees.md, in both directions and with the step-ahead.

The conditions come from the words of that page, and none from the library.
"""

from collections.abc import Iterator
from itertools import groupby

import numpy as np

from tests.generated.app import App
from tests.generated.behaviors import Model, from_real, to_real
from tests.generated.front_ends import list_settings
from tests.generated.properties.compare import (
    FRAMING_BYTES,
    TINY,
    compute_rounding,
    find_close,
    is_equal,
    is_identical,
    require,
    require_close,
)
from tests.generated.record import Call, Record, read_index


def _list_sent(record: Record) -> Iterator[tuple[Call, int, str]]:
    """Yield each floating-point array that a client has received."""
    for call in record.calls:
        for index in call.received:
            if record.app.arrays[index].is_float:
                yield call, index, f"{call}, array {index}, downlink"


def _list_returned(record: Record) -> Iterator[tuple[Call, int, str]]:
    """Yield each floating-point array of a reply that the strategy has seen."""
    for call in record.trainings:
        for index in call.decoded or ():
            spec = record.app.arrays[index]
            if spec.is_float and spec.role != "personal":
                yield call, index, f"{call}, array {index}, uplink"


def _list_means(record: Record) -> Iterator[tuple[list[Call], int, np.ndarray, str]]:
    """Yield each floating-point array of a mean, with the calls that it is made of."""
    app = record.app
    accepted = (c for c in record.trainings if app.gets_mean and c.decoded is not None)
    for round_, group in groupby(accepted, lambda call: call.round):
        calls = list(group)
        mean: Model = record.means.get(round_, record.models[round_])
        for index, x in mean.items():
            if app.arrays[index].is_float and app.arrays[index].role != "personal":
                yield calls, index, to_real(x), f"round {round_}, array {index}, mean"


def _shows_replies(app: App) -> bool:
    """Return whether a reply is decoded in full; a summed state has only its change."""
    return not (app.is_stateful and app.gets_mean)


def _find_unchanged(app: App, call: Call, index: int) -> np.ndarray:
    """Return the entries that statement 1 covers."""
    same = np.asarray(call.trained[index] == call.received[index])
    if same.ndim < 2 or not same.size:
        return same
    matrix = same.reshape(len(same), -1)
    lines = matrix.all(0) | matrix.all(1)[:, None]
    rest = matrix[~lines]
    if 10 * rest.sum() >= rest.size and app.arrays[index].dtype != "float16":
        return same
    return lines.reshape(same.shape)


def check_unchanged(record: Record) -> Iterator[str]:
    app = record.app
    for call, index, where in () if app.gets_mean else _list_returned(record):
        trained = call.trained[index]
        if index not in call.sent or call.sent[index].shape != trained.shape:
            continue
        same = _find_unchanged(app, call, index)
        # Part of an array may arrive as the client's copy, if all of it is exact.
        origins = [call.sent[index]] + [trained] * (not same.all())
        spec = app.arrays[index]
        if trained.size and "clamped" in (spec.behavior, spec.other):
            # The client would have clamped the server's value, unlike its own copy.
            parts, sent = to_real(trained), call.sent[index]
            inside = to_real(sent).clip(parts.min(), parts.max())
            origins.append(from_real(inside, sent.dtype))
        decoded = call.decoded[index][same]
        is_kept = any(is_equal(app, index, decoded, x[same]) for x in origins)
        if not is_kept and "non-negative" in (spec.behavior, spec.other):
            # The same at a bound of 0, which only the client's own zeros reach.
            clamped = to_real(call.sent[index][same]).clip(0.0)
            is_kept = find_close(to_real(decoded), clamped, TINY).all()
        require(is_kept, "unchanged entries have changed", where)
        if same.all():
            has_residual = np.any(call.state.get("", {}).get(index))
            yield "with a residual" if has_residual else "array"
        elif same.any():
            yield "unchanged entries"


def _find_zeros(app: App, call: Call, index: int) -> np.ndarray:
    """Return a reply's zeros; a cast to the client's dtype alone prunes nothing."""
    trained = call.trained[index]
    received = call.received.get(index, trained)
    is_unchanged = is_equal(app, index, trained, received)
    return to_real(received if is_unchanged else trained) == 0.0


def check_zeros(record: Record) -> Iterator[str]:
    app = record.app
    for call, index, where in _list_sent(record):
        found = to_real(call.received[index]) == 0.0
        sent = to_real(call.sent[index].astype(call.received[index].dtype)) == 0.0
        require(is_identical(found, sent), "other zeros", where)
        yield from ["zeros down"] * bool(sent.any())
    for call, index, where in _list_returned(record) if _shows_replies(app) else ():
        zeros = _find_zeros(app, call, index)
        require(not to_real(call.decoded[index])[zeros].any(), "lost zeros", where)
        yield from ["zeros up"] * bool(zeros.any())
    for calls, index, mean, where in _list_means(record):
        zeros = np.all([_find_zeros(app, call, index) for call in calls], 0)
        require(not mean[zeros].any(), "lost zeros", where)
        yield from ["zeros of the mean"] * bool(zeros.any())


def _find_variances(on_server: np.ndarray, *arrays: np.ndarray) -> np.ndarray:
    """Return the entries that statement 3 covers in all ``arrays``."""
    signs = [to_real(on_server) >= 0.0, *(to_real(x) > 0.0 for x in arrays)]
    is_positive = np.all(signs, 0)
    squeezed = is_positive.squeeze()
    if squeezed.ndim > 1 and squeezed.size:
        rows = squeezed.reshape(len(squeezed), -1)
        found = rows.all(1, keepdims=True) & (rows.shape[1] >= 5)
        found = found | (rows.all(0) & (len(rows) >= 5))
    else:
        runs = [(flag, len([*run])) for flag, run in groupby(squeezed.flat)]
        found = np.array([flag and n >= 6 for flag, n in runs for _ in range(n)], bool)
    return found.reshape(is_positive.shape)


def check_variances(record: Record) -> Iterator[str]:
    app = record.app

    def is_free(index: int) -> bool:
        return not app.arrays[index].role.endswith("rule")

    def check(found: np.ndarray, sources: list, where: str, label: str) -> list[str]:
        if len({x.shape for x in sources}) > 1:
            return []
        variances = _find_variances(*sources)
        require((found[variances] > 0.0).all(), "a variance is not positive", where)
        return [label] * bool(variances.any() and not variances.all())

    for call, index, where in _list_sent(record):
        if is_free(index):
            found, sources = to_real(call.received[index]), [call.sent[index]] * 2
            yield from check(found, sources, where, "variances down")
    for call, index, where in _list_returned(record) if _shows_replies(app) else ():
        if index in call.received and is_free(index):
            sources = [call.sent[index], call.trained[index]]
            yield from check(
                to_real(call.decoded[index]), sources, where, "variances up"
            )
    for calls, index, mean, where in _list_means(record) if _shows_replies(app) else ():
        if index in calls[0].received and is_free(index):
            sources = [calls[0].sent[index], *(c.trained[index] for c in calls)]
            yield from check(mean, sources, where, "variances of the mean")


def check_spec_rules(record: Record) -> Iterator[str]:
    app, largest = record.app, 0.0
    for call, index, where in _list_sent(record):
        spec = app.arrays[index]
        if spec.role == "lossless rule":  # it has no residual, and thus no step-ahead
            found, sent = (to_real(m[index]) for m in (call.received, call.sent))
            largest = max(largest, compute_rounding(spec, sent))
            require_close(found, sent, 4.0 * largest, "a rule is ignored", where)
            yield "lossless rule"
    is_rejected = any(row["dropped"] for row in record.ledger.rounds())
    if app.uplink.startswith("budget") and not (is_rejected or app.is_killed):
        limit = int(app.uplink.removeprefix("budget(bytes=")[:-1]) + FRAMING_BYTES
        sizes = [
            t.num_bytes
            for t in record.transfers
            if (t.direction, t.purpose) == ("up", "train")
        ]
        is_logged = any("budget() allows" in text for text in record.warnings)
        require(is_logged or max(sizes, default=0) <= limit, "limit exceeded", sizes)
        yield "size limit"


def _has_few_values(x: np.ndarray, call: Call, *, is_default: bool) -> bool:
    is_tiny = (
        sum(to_real(y).size for y in call.sent.values() if y.dtype.kind != "U") < 1000
    )
    is_exception = is_tiny and to_real(x).size < 32 and not is_default
    levels = np.unique(to_real(x))
    return 0 < len(levels) <= 16 and np.isfinite(levels).all() and not is_exception


def check_few_values(record: Record) -> Iterator[str]:
    app = record.app
    downlink = list_settings(app)["downlink"]  # with a rule, this is a spec string
    for call, index, where in _list_sent(record):
        sent = call.sent[index]
        if app.arrays[index].role == "weight" and _has_few_values(
            sent,
            call,
            is_default=app.uplink == "auto" and downlink in (None, "auto"),
        ):
            is_exact = is_equal(app, index, call.received[index], sent)
            require(is_exact, "few values are not exact", where)
            yield "few values down"
    for call, index, where in _list_returned(record) if _shows_replies(app) else ():
        trained = call.trained[index]
        is_changed = not is_identical(trained, call.received.get(index, trained))
        if (
            app.arrays[index].role == "weight"
            and is_changed
            and _has_few_values(
                trained,
                call,
                is_default=app.uplink == "auto" and not app.is_single_round,
            )
        ):
            is_exact = is_equal(app, index, call.decoded[index], trained)
            require(is_exact, "few values are not exact", where)
            yield "few values up"
    for row in record.ledger.arrays() if _shows_replies(app) else ():
        # Arrays of up to 1,024 entries may be coded together with other small ones.
        if (row["reason"], row["direction"]) == ("few-values", "up") and (
            np.prod(app.arrays[read_index(row["array"])].shape) > 1024
        ):
            require(3 * row["bytes"] < row["bytes_dense"], "few values cost much", row)
            yield "bytes of few values"


def check_no_warning(record: Record) -> Iterator[str]:
    app = record.app
    is_ordinary = all(
        {spec.behavior, spec.other} <= {"trained", "frozen"}
        and (spec.role, spec.start) in (("weight", "usual"), ("weight", "zeros"))
        and (spec.is_float or spec.shape == ())
        for spec in app.arrays
    )
    has_defaults = (app.uplink, app.feedback) == ("auto", "ef")
    has_cause = app.mishaps or app.resume_after or app.clips
    if is_ordinary and has_defaults and not has_cause:
        warnings = record.warnings
        # The manual promises this one if a client lacks a part of its first model.
        if app.initial_arrays == "body" or app.own_models != "none":
            warnings = [w for w in warnings if "different initial arrays" not in w]
        # The manual promises this one if clients come and go.
        if app.num_connected is not None:
            warnings = [w for w in warnings if "has evicted their references" not in w]
        # The manual promises this one if the server's edits look like noise.
        if app.edit in ("prune", "clamp") or app.own_models != "none":
            warnings = [w for w in warnings if "clipped=True" not in w]
        require(not warnings, "an ordinary app gets a warning", warnings)
        yield "ordinary app"
