"""Comparisons to rounding, which all properties share."""

import numpy as np

from tests.generated.app import App, ArraySpec
from tests.generated.behaviors import to_real
from tests.generated.record import Call

#: The bytes of a message beyond its compressed arrays: headers, manifest and checksums.
FRAMING_BYTES = 400
#: An entry that must not be zero is at least this large.
TINY = 2.0**-40


class Violation(AssertionError):
    """A property does not hold. ``kind`` is equal for failures of the same check."""

    def __init__(self, kind: str, where: object) -> None:
        super().__init__(f"{kind} ({where})")
        self.kind = kind


def require(holds: object, kind: str, where: object) -> None:
    if not holds:
        raise Violation(kind, where)


def compute_rounding(spec: ArraySpec, *terms: np.ndarray | float) -> float:
    """Return the rounding error that a few operations on these terms may have.

    Arrays are rounded to their dtype, and updates are computed in at least float32.
    """
    sizes = (np.abs(np.asarray(term, np.float64)) for term in terms)
    largest = max(size.max(initial=0.0, where=np.isfinite(size)) for size in sizes)
    if spec.dtype == "float16":
        return 2.0**-10 * largest + 2.0**-24
    return 8.0 * float(np.finfo(spec.dtype).eps) * largest + TINY


def find_close(found: np.ndarray, expected: np.ndarray, tolerance: float) -> np.ndarray:
    """Return which entries are close; an infinite entry must be equal."""
    return (found == expected) | (np.abs(found - expected) <= tolerance)


def require_close(
    found: np.ndarray,
    expected: np.ndarray,
    tolerance: float,
    kind: str,
    where: object,
    exempt: np.ndarray | bool = False,
) -> None:
    shapes = f"{where}: shape {found.shape} instead of {expected.shape}"
    require(found.shape == expected.shape, kind, shapes)
    wrong = ~(find_close(found, expected, tolerance) | exempt)
    if wrong.any():
        error = np.abs(found - expected)[wrong].max()
        text = f"{wrong.sum()} of {wrong.size} entries are off by up to {error:.3g}"
        raise Violation(kind, f"{where}: {text}; rounding explains {tolerance:.3g}")


def is_identical(a: np.ndarray, b: np.ndarray) -> bool:
    """Return whether two arrays have the same shape and the same values."""
    return a.shape == b.shape and bool((a == b).all())


def is_equal(app: App, index: int, a: np.ndarray, b: np.ndarray) -> bool:
    """Compare in the app's dtype, since Flower's strategies may widen a float."""
    spec = app.arrays[index]
    dtype = spec.dtype if spec.is_float else None
    return is_identical(np.asarray(a, dtype), np.asarray(b, dtype))


def find_bounds(x: np.ndarray) -> tuple[float, float]:
    """Return the range to which an array looks clamped: a bound is 0, or repeats."""
    if not x.size:
        return -np.inf, np.inf
    low, high = (
        end if end == 0.0 or np.count_nonzero(x == end) > 1 else other
        for end, other in ((x.min(), -np.inf), (x.max(), np.inf))
    )
    return low, high


def find_clamped(call: Call, index: int) -> np.ndarray:
    """Return the entries of a decoded array that lie on a bound of the trained one."""
    decoded = to_real(call.decoded[index])
    decoded = np.where(np.abs(decoded) <= 2.0**-24, 0.0, decoded)
    return np.isin(decoded, find_bounds(to_real(call.trained[index])))


def find_corrected(call: Call, index: int) -> np.ndarray:
    """Return the entries that a guarantee may have set: zeros and variances."""
    decoded, trained = (to_real(model[index]) for model in (call.decoded, call.trained))
    is_exact = np.abs(decoded - trained) <= 2.0**-23 * np.abs(trained)
    return is_exact | (np.abs(decoded) <= 2.0**-24)


def may_be_delta(app: App, call: Call, *, follows_delta: bool) -> bool:
    """Return whether a reply may count as deltas, which have no step-ahead or base.

    After a reply of deltas, a client keeps that guess unless it is clearly wrong.
    """
    if app.gets_mean or app.is_stateful:
        return False
    shapes = set()
    for index, y in call.trained.items():
        # An array that repeats a shape, in any dtype, may be a control variate.
        x, is_repeated = call.received.get(index), y.shape in shapes
        shapes.add(y.shape)
        if app.arrays[index].is_float and x is not None and x.shape == y.shape:
            y, change = (np.nan_to_num(v, posinf=0, neginf=0) for v in (y, y - x))
            # A recomputed array may be about as near to zero as to the received one.
            spec = app.arrays[index]
            is_unclear = follows_delta or "recomputed" in (spec.behavior, spec.other)
            factor = 4.0 if is_repeated else 2.0 if is_unclear else 1.0
            if np.linalg.norm(to_real(y)) < factor * np.linalg.norm(to_real(change)):
                return True
    return False
