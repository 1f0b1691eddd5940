"""Checks a secure federation against the section "Secure aggregation" of the manual.

The drawn kinds fix what is right: the model plus the mean of the updates for trained
weights, and the mean of the returned values for all else. Nothing here reads the
library's plans or constants.
"""

import math
import re
from collections import Counter
from collections.abc import Iterator
from itertools import compress, pairwise
from typing import NamedTuple

import numpy as np

from tests.generated.properties.compare import require
from tests.generated.secure.app import (
    LATE_STAGES,
    TRAINED_KINDS,
    Array,
    Round,
    SecureApp,
)
from tests.generated.secure.running import Federation, RoundRecord

#: By preset, the NMSE of a window while the sums keep their size, and at any time.
_TARGET_NMSE = {"precise": 0.001, "default": 0.01, "compact": 0.1}
_MAX_NMSE = {"precise": 0.01, "default": 0.1, "compact": 0.3}
#: The masks are not seeded. A mean square of 1000 entries has a standard deviation of
#: 4.5%, and both the server and these checks estimate one.
_SAMPLING_FACTOR = 1.5
_EXACT_KINDS = ("integers", "listed as exact", "positive", "with variances")
_SMALL_SIZE = 100
_MAX_SMALL_MODEL = 32_768
#: The list of arrays in a warning about an inexact sum; a long one ends with "...".
_WARNED_ARRAYS = re.compile(r"secure sum .*?the arrays ('\d+'(?:, '\d+')*)(, \.\.\.)?")


class _Mean(NamedTuple):
    """An array's error, its true mean or update, and the largest rounding error."""

    error: np.ndarray
    signal: np.ndarray
    rounding: float


def check_app(app: SecureApp, *, compresses: bool = True) -> Counter[str]:
    """Run an app, and count its checks; a failure shows the app as a literal."""
    federation = Federation(app, compresses=compresses)
    try:
        federation.run()
        return Counter(_check_federation(federation))
    except Exception as error:
        error.add_note(f"To reproduce: check_app({app!r})")
        raise


def check_rounds(federation: Federation) -> Iterator[str]:
    """Check the models, means and contributors of a finished federation."""
    app, rounds = federation.app, federation.rounds
    numbers = {round_.number for round_ in rounds}
    require(len(numbers) == len(app.rounds), "a round is missing", numbers)
    for before, after in pairwise(rounds):
        is_kept = all(
            map(_is_same, app.arrays, after.model, before.next_model, strict=False)
        )
        require(is_kept, "the model is not the strategy's", f"round {after.number}")
    for round_ in rounds:
        yield from _check_round(app, round_)


def _check_federation(federation: Federation) -> Iterator[str]:
    yield from check_rounds(federation)
    if federation.app.is_ordinary:
        warnings = federation.warnings
        require(not warnings, "an ordinary app gets a warning", warnings)
        yield "ordinary app"


def _check_round(app: SecureApp, round_: RoundRecord) -> Iterator[str]:
    where = f"round {round_.number}"
    mishaps = {x.kind: x.client for x in app.mishaps if x.round == round_.number}
    clients = [fit.client for fit in round_.fits]
    require(len(clients) == len(set(clients)), "a client trains twice", where)
    if mishaps.keys() & {"setup", "share_keys"} and round_.mean is None:
        yield "halted by Flower"  # which lacks the shares of that client's key
    elif round_.mean is None:
        is_told = any("keeps the old model" in line for line in round_.warnings)
        require(is_told, "a round is lost in silence", where)
        has_nan = app.rounds[round_.number - 1].reply == "one NaN"
        lacks_bits = mishaps.keys() & LATE_STAGES
        require(has_nan or lacks_bits, "a healthy round is lost", round_.warnings)
        yield "old model kept"
    else:
        healthy = set(range(len(app.examples))) - set(mishaps.values())
        require(healthy <= round_.contributors, "a healthy client is left out", where)
        reply = app.rounds[round_.number - 1].reply
        if reply == "one NaN":
            return  # Flower's own mean is wrong
        means = [_measure_mean(app, round_, i) for i in range(len(app.arrays))]
        if reply == "weights" and mishaps.keys() & LATE_STAGES:
            in_windows = (_may_have_window(app, round_, x) for x in app.arrays)
            if windowed := list(compress(means, in_windows)):
                yield _check_noise(windowed, where)
        for index, mean in enumerate(means):
            yield _check_mean(app, round_, index, mean)
            yield from _check_received(app, round_, index)


def _check_noise(means: list[_Mean], where: str) -> str:
    """Check that no sum is used whose noise exceeds its signal, even with a warning."""
    noise = sum(np.square(mean.error).sum() for mean in means)
    signal = sum(np.square(abs(mean.signal) + mean.rounding).sum() for mean in means)
    require(noise <= _SAMPLING_FACTOR * signal, "a sum is mostly noise", where)
    return "sum used after a late dropout"


def _check_mean(app: SecureApp, round_: RoundRecord, index: int, mean: _Mean) -> str:
    array, reply = app.arrays[index], app.rounds[round_.number - 1].reply
    if np.abs(mean.error).max() <= mean.rounding:
        return "mean within Flower's rounding"
    error, signal = _compute_rms(mean.error), _compute_rms(mean.signal)
    is_steady = set(app.rounds) == {Round()} and not app.mishaps
    nmse = (_TARGET_NMSE if is_steady else _MAX_NMSE)[app.preset]
    limit = math.sqrt(_SAMPLING_FACTOR * nmse) * signal + mean.rounding
    if _may_have_window(app, round_, array) and error <= limit:
        return "mean within a window's error"
    has_warned = any(_names_array(line, index) for line in round_.warnings)
    require(
        has_warned and array.kind not in _EXACT_KINDS,
        f"a mean of {reply if array.kind in TRAINED_KINDS else array.kind} is wrong",
        f"round {round_.number}, array {index}: error {error:.2g}, signal {signal:.2g}",
    )
    return "inexact mean with a warning"


def _names_array(warning: str, index: int) -> bool:
    """Return whether a warning says that the sum of this array is inexact."""
    match = _WARNED_ARRAYS.search(warning)
    if match is None:
        return False
    listed = [int(name) for name in re.findall(r"\d+", match[1])]
    is_shortened = match[2] is not None
    return index in listed or (is_shortened and index > listed[-1])


def _measure_mean(app: SecureApp, round_: RoundRecord, index: int) -> _Mean:
    array, found = app.arrays[index], round_.mean[index]
    require(found.shape == array.shape, "a mean has another shape", f"array {index}")
    max_weight, clipping, levels, _ = app.ranges
    fits = [fit for fit in round_.fits if fit.client in round_.contributors]
    weights = [round(fit.examples / max_weight * levels) / levels for fit in fits]

    def average(arrays):
        """Average as Flower does, which clips the weighted values."""
        pairs = zip(weights, arrays, strict=True)
        weighted = [weight * np.float64(x) for weight, x in pairs]
        return np.clip(weighted, -clipping, clipping).sum(0) / sum(weights)

    # Per client, Flower and the subtraction of the model each round by up to one level.
    # Flower also computes in the dtype of the reply.
    relative = 2.0 / levels + 2.0 * float(np.finfo(np.float32).eps)
    rounding = len(fits) * 2.0 * clipping * relative / sum(weights)
    returned = average(fit.returned[index] for fit in fits)
    if not returned.ndim:  # Flower neither centers nor divides the sum of scalars
        found = (found - (len(fits) - 1) * clipping) / sum(weights)
    reply = app.rounds[round_.number - 1].reply
    if array.kind not in TRAINED_KINDS or reply != "weights":
        return _Mean(found - returned, returned, rounding)
    update = returned - average(fit.received[index] for fit in fits)
    model = round_.model[index]
    sent = (model.astype(fit.received[index].dtype) for fit in fits)
    return _Mean(found - average(sent) - update, update, rounding)


def _has_lossless_auto(app: SecureApp) -> bool:
    floats = [x for x in app.arrays if x.kind != "integers"]
    size = sum(math.prod(x.shape) for x in floats)
    wide = sum(math.prod(x.shape) for x in floats if x.dtype == "float64")
    return app.preset != "compact" and size <= _MAX_SMALL_MODEL and wide > size / 2


def _may_have_window(app: SecureApp, round_: RoundRecord, array: Array) -> bool:
    return (
        app.uplink == "auto"
        and not _has_lossless_auto(app)
        and round_.number not in (1, app.resume_after + 1)
        and array.kind not in (*_EXACT_KINDS, "pruned")
        and math.prod(array.shape) > _SMALL_SIZE
    )


def _check_received(app: SecureApp, round_: RoundRecord, index: int) -> Iterator[str]:
    array, sent = app.arrays[index], round_.model[index]
    is_lossless = app.downlink == "auto" and _has_lossless_auto(app)
    if array.kind in _EXACT_KINDS or app.downlink is None or is_lossless:
        require(
            all(_is_same(array, fit.received[index], sent) for fit in round_.fits),
            f"clients receive an inexact array of the kind '{array.kind}'",
            f"round {round_.number}, array {index}",
        )
        yield "array received exactly"


def _is_same(array: Array, found: np.ndarray, sent: np.ndarray) -> bool:
    """Compare two arrays; floats may return to their dtype in the first model.

    A float16 array that has become wider returns to float32.
    """
    dtypes = array.dtype, np.result_type(array.dtype, np.float32)
    if array.kind != "integers" and found.dtype in dtypes:
        sent = sent.astype(found.dtype)
    return np.array_equal(found, sent)


def _compute_rms(x: np.ndarray) -> float:
    return math.sqrt(np.square(x).mean())
