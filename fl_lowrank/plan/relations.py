"""Tests that compare the arrays of a reply, by a small sample of each."""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..sampling import Arrays, Entries, sample_entries

#: Follows the name of a returned array that is not the received array of that name.
UNKNOWN_SOURCE = " (reply)"

_NEARER = 4.0  # required ratio of squared distances, to decide what an array is near to
_FAR_NEARER = 50.0  # an NMSE of 0.001 of the array is then over 0.05 of its change
_SOMEWHAT_NEARER = 1.2  # above the sampling error of that ratio
_MIN_CORRELATION = 0.5  # of an array with the one that it has grown from
_PRODUCT_ERROR = 1e-12  # bounds the relative rounding error of a product of samples
_MIN_ENTRIES = 8  # smaller arrays are not matched with others
#: Beyond this many arrays of one shape, comparing all pairs would take too long.
_MAX_SAME_SHAPE = 1000
#: A masked array's change has this many times the mean square of the model's weights.
_MASK_FACTOR = 100.0
#: Fraction of the mean squares' variance that squared means may leave unexplained.
_MAX_UNEXPLAINED = 0.25
_EPSILON = 1e-6  # relative rounding error of a mean in float32
#: Bound c in ``m^2 <= c v`` for Adam's moments; it is 53 with the default betas.
_MOMENT_BOUND = 60.0
#: Second moments differ by at least this factor; scales of normalization layers, which
#: are positive too, do not while their offsets still change fast.
_MIN_SPREAD = 4.0
#: First moments are short averages, so a round changes them by at least this fraction
#: of their squared norm.
_MIN_TURNOVER = 0.01
_PAIR_SAMPLE_SIZE = 32  # entries on which pairs of moments are compared


@dataclass(frozen=True)
class Sample:
    """An array's shape, and up to 256 of its entries; infinite entries count as 0."""

    shape: tuple[int, ...]
    entries: Entries

    @classmethod
    def of(cls, x: NDArray[Any]) -> Sample:
        """Sample an array."""
        entries = sample_entries(x)
        entries[~np.isfinite(entries)] = 0.0
        return cls(x.shape, entries)

    @property
    def size(self) -> int:
        """The number of entries of the whole array."""
        return math.prod(self.shape)


type Samples = Mapping[str, Sample]


def sample_floats(arrays: Arrays) -> dict[str, Sample]:
    """Sample the floating-point arrays that are not empty."""
    floats = ((name, x) for name, x in arrays.items() if x.dtype.kind == "f")
    return {name: Sample.of(x) for name, x in floats if x.size}


def _square(x: Entries) -> float:
    with np.errstate(over="ignore"):
        return float(np.sum(x * x))


def _measure_rows(rows: Entries, x: Entries) -> Entries:
    """Return the squared distance of each row to ``x``."""
    with np.errstate(over="ignore"):
        return np.asarray(np.sum((rows - x) ** 2, 1))


def _group_by_shape(samples: Samples) -> dict[tuple[int, ...], list[str]]:
    groups = dict[tuple[int, ...], list[str]]()
    for name, sample in samples.items():
        groups.setdefault(sample.shape, []).append(name)
    return groups


def find_sources(received: Samples, returned: Samples) -> dict[str, list[str]]:
    """Return the received arrays that each returned array may derive from, best first.

    A source must explain most of the array's variance. An array's own name is its only
    source, unless another array is much nearer. Arrays without a source are omitted.
    """
    sources, candidates = dict[str, list[str]](), _group_by_shape(received)
    for shape, names in _group_by_shape(returned).items():
        others = candidates.get(shape, [])
        if math.prod(shape) < _MIN_ENTRIES or not 0 < len(others) <= _MAX_SAME_SHAPE:
            continue
        old = np.stack([received[name].entries for name in others])
        new = np.stack([returned[name].entries for name in names])
        with np.errstate(over="ignore", invalid="ignore"):
            variances = new.var(1) * new.shape[1]
            # One matrix product rules out most pairs cheaply. It gives only lower
            # bounds, because its rounding error can exceed a tiny array.
            x, y = new - old.mean(0), old - old.mean(0)
            squares = np.sum(x**2, 1)[:, None] + np.sum(y**2, 1)
            bounds = ((1.0 - _PRODUCT_ERROR) * squares - 2.0 * x @ y.T).clip(0.0)
        for name, row, variance in zip(names, bounds, variances, strict=True):
            to_own = math.inf
            if name in received and received[name].shape == shape:
                to_own = _square(returned[name].entries - received[name].entries)
            limit = min(to_own, variance) / _NEARER
            near = np.flatnonzero(row < limit)
            distances = _measure_rows(old[near], returned[name].entries)
            if (distances < limit).any():
                is_best = (distances < limit) & (distances <= _NEARER * distances.min())
                order = near[is_best][np.argsort(distances[is_best], kind="stable")]
                sources[name] = [others[i] for i in order]
            elif _NEARER * to_own < variance:
                sources[name] = [name]
    return sources


def find_predictors(held: Arrays, wanted: Arrays) -> dict[str, str]:
    """Return for each wanted array the held one that predicts it better than zeros do.

    An array of the same name is taken if it is near. Arrays without one are omitted.
    """
    old, new = sample_floats(held), sample_floats(wanted)
    candidates, found = _group_by_shape(old), dict[str, str]()
    dtypes = {name: x.dtype for name, x in held.items() if np.isfinite(x).all()}
    for name, sample in new.items():
        x = wanted[name]
        same = candidates.get(x.shape, ())
        others = [n for n in same if n in dtypes and dtypes[n] == x.dtype]
        if name in others and is_derived(old[name], sample):
            others = [name]
        errors = {
            n: _square(sample.entries - old[n].entries)
            for n in others[:_MAX_SAME_SHAPE]
        }
        if not errors:
            continue
        best = min(errors, key=errors.__getitem__)
        if errors[best] < _square(sample.entries) and np.isfinite(x).all():
            found[name] = best
    return found


def find_sources_in_subset(
    received: Samples, returned: Samples, sources: Mapping[str, list[str]]
) -> dict[str, list[str]]:
    """Return sources for the matrices of a shorter reply that training has moved far.

    If as many matrices of one shape are left on both sides, they correspond in order.
    """
    used = {found[0] for found in sources.values() if found}
    unused = _group_by_shape({n: x for n, x in received.items() if n not in used})
    left = _group_by_shape({n: x for n, x in returned.items() if n not in sources})
    return {
        name: [source]
        for shape, names in left.items()
        if len(shape) > 1 and len(unused.get(shape, ())) == len(names)
        for name, source in zip(names, unused[shape], strict=True)
    }


def name_by_source(
    sources: Mapping[str, list[str]], returned: Arrays, settled: Collection[str] = ()
) -> dict[str, str]:
    """Return new names for the arrays of a reply that derive from other arrays.

    An array is named after its source, so that settings, residuals and findings follow
    the array wherever the reply puts it. Each source is used once. The ``settled``
    arrays, which are in the place of a received one, can only exchange places or take
    a vacant one. An array without a source gets an unused name if its own is taken, or
    if most of the reply has moved.
    """
    confirmed = {name for name, found in sources.items() if found == [name]}
    staying = confirmed | {name for name in settled if name not in sources}
    while True:
        renamed, taken = dict[str, str](), set(confirmed)
        for name, found in sources.items():
            free = [other for other in found if other not in taken]
            if name in settled:
                free = [other for other in free if other not in staying]
            if free and name not in staying:
                renamed[name] = free[0]
                taken.add(free[0])
        stuck = set(settled) - staying - renamed.keys()
        if not stuck:
            break
        staying |= stuck
    moved = sum(returned[name].size for name in renamed)
    is_rearranged = 2 * moved > sum(x.size for x in returned.values())
    for name in returned:
        if name in renamed or name in confirmed or name.endswith(UNKNOWN_SOURCE):
            continue
        if name in taken or is_rearranged:
            renamed[name] = name + UNKNOWN_SOURCE
    return renamed


def find_companions(shapes: Mapping[str, tuple[int, ...]]) -> set[str]:
    """Find the arrays that repeat the model's shapes after it, as control variates do.

    The second half of all matrices must have the shapes of the first half, in order.
    """
    matrices = [name for name, shape in shapes.items() if len(shape) > 1]
    half, names = len(matrices) // 2, list(shapes)
    first, second = ([shapes[n] for n in x] for x in (matrices[:half], matrices[half:]))
    if not half or first != second:
        return set()
    begin = names.index(matrices[half])
    known = {shapes[name] for name in names[:begin]}
    return {name for name in names[begin:] if shapes[name] in known}


def is_derived(received: Sample, returned: Sample) -> bool:
    """Return whether an array is much nearer to the received one than to zero."""
    to_own, to_zero = _measure_distances(received, returned)
    return _NEARER * to_own <= to_zero


def is_steady(received: Sample, returned: Sample) -> bool:
    """Return whether an array has changed by a small fraction of its size."""
    to_own, to_zero = _measure_distances(received, returned)
    return _FAR_NEARER * to_own < to_zero


def is_related(received: Sample, returned: Sample | None) -> bool:
    """Return whether an array correlates with the received one, at whatever scale."""
    if returned is None or returned.shape != received.shape:
        return False
    with np.errstate(over="ignore", invalid="ignore"):
        x, y = (s.entries - s.entries.mean() for s in (received, returned))
        return bool(x @ y > _MIN_CORRELATION * math.sqrt(_square(x) * _square(y)))


def _measure_distances(received: Sample, returned: Sample) -> tuple[float, float]:
    """Return an array's squared distances to the received array, and to zero."""
    kept = returned.entries != 0.0  # pruning also moves an array towards zero
    change = returned.entries - received.entries
    return _square(change[kept]), _square(returned.entries)


def find_deltas(
    received: Samples,
    returned: Samples,
    added: Collection[str] = (),
    *,
    are_likely: bool = False,
) -> set[str]:
    """Find the returned arrays that hold deltas instead of new values.

    A delta is much nearer to zero than to the received array. Where that is unclear, as
    for biases that start at zero, an array is one if most of the reply's entries are in
    deltas. Weaker evidence counts towards that if deltas ``are_likely``, and for arrays
    whose last delta the server has ``added``.
    """
    deltas = set[str]()
    unclear = set[str]()
    num_delta_entries = 0
    for name, new in returned.items():
        to_own, to_zero = _measure_distances(received[name], new)
        # Weights that shrink are somewhat nearer to zero too, but keep their direction.
        old = received[name].entries[new.entries != 0.0]
        is_likely = are_likely and to_own - to_zero > _square(old) / 3.0
        if name in added:
            margin = 1.0 / _NEARER
        elif is_likely:
            margin = _SOMEWHAT_NEARER
        else:
            margin = _NEARER
        if margin * to_zero < to_own:
            num_delta_entries += new.size
        if _NEARER * to_zero < to_own:
            deltas.add(name)
        elif to_zero < _NEARER * to_own or to_zero == 0.0:
            unclear.add(name)
    if 2 * num_delta_entries > sum(sample.size for sample in returned.values()):
        return deltas | unclear
    return deltas


def find_masked(received: Samples, returned: Samples) -> set[str]:
    """Find the returned arrays whose change dwarfs their values and the model's.

    A model that is mostly zeros gives no scale to compare with.
    """
    total = sum(old.size for old in received.values())
    per_entry = [
        (old.size / len(old.entries), old.entries) for old in received.values()
    ]
    if 2 * sum(weight * np.count_nonzero(x) for weight, x in per_entry) <= total:
        return set()
    model = sum(weight * _square(x) for weight, x in per_entry) / total
    masked = set[str]()
    for name, new in returned.items():
        old = received.get(name)
        if old is None or old.shape != new.shape or new.size < _MIN_ENTRIES:
            continue
        scale = max(model * len(old.entries), _square(old.entries))
        if _square(new.entries - old.entries) > _MASK_FACTOR * scale:
            masked.add(name)
    return masked


def find_moments(
    received: Samples, returned: Samples, known: Collection[str] = ()
) -> set[str]:
    """Find an optimizer's second moments v, and the first moments m that go with them.

    By the Cauchy-Schwarz inequality, such a pair satisfies ``m^2 <= c v``. Compressing
    only one of them would let ``m / sqrt(v)`` explode. ``known`` are the arrays that
    were moments in the last update.
    """
    found = set[str]()
    for names in _group_by_shape(returned).values():
        firsts = [name for name in names if returned[name].entries.min() < 0.0]
        if not 0 < len(firsts) < len(names):
            continue
        new = np.stack([returned[name].entries for name in firsts])
        change = new - np.stack([received[name].entries for name in firsts])
        is_changing = np.sum(change**2, 1) > _MIN_TURNOVER * np.sum(new**2, 1)
        is_changing |= [name in known for name in firsts]
        for name in set(names).difference(firsts):
            old, second = received[name].entries, returned[name].entries
            if not second.any() or old.min() < 0.0:
                continue
            is_bounded = (new**2 <= _MOMENT_BOUND * second + 1e-30).all(1)
            partners = [firsts[i] for i in np.flatnonzero(is_bounded & is_changing)]
            starts_at_zero = is_bounded.any() and not old.all()
            is_spread = second.max() > _MIN_SPREAD * second.min()
            if starts_at_zero or (partners and (is_spread or name in known)):
                found |= {name, *partners}
    return found


def find_squares(returned: Samples) -> set[str]:
    """Find pairs of arrays that hold the means and the mean squares of the same data.

    In such a pair, the squared means explain most of the mean squares, and never exceed
    them.
    """
    pairs = set[str]()
    for shape, names in _group_by_shape(returned).items():
        if len(names) < 2 or math.prod(shape) < _MIN_ENTRIES:
            continue
        x = _stack_for_pairs(returned[name] for name in names)
        # Compare the variance of each pair's difference with that of its first array.
        first, second = (part - part.mean(1, keepdims=True) for part in (x, x * x))
        varies, others = ((part * part).sum(1) for part in (first, second))
        unexplained = varies[:, None] + others - 2.0 * first @ second.T
        is_near = unexplained < _MAX_UNEXPLAINED * varies[:, None]
        for i, j in np.argwhere(is_near & (x.min(1) >= 0.0)[:, None]):
            if i != j and bool((x[i] - x[j] ** 2 >= -_EPSILON * x[i]).all()):
                pairs |= {names[i], names[j]}
    return pairs


def _stack_for_pairs(samples: Iterable[Sample]) -> Entries:
    return np.stack([sample_entries(s.entries, _PAIR_SAMPLE_SIZE) for s in samples])
