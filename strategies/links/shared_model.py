"""Finds the shared model: what most clients of a round are sent."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from flwr.app import Array

from fl_lowrank.downlink.standalone import MIN_MODEL_BYTES
from fl_lowrank.flower.arrays import Model


def find_shared_model(
    models: Sequence[Model], names: Collection[str] | None = None
) -> Model | None:
    """Return the model of most clients, or else the arrays that most clients get.

    ``names`` selects these arrays from the first model, if they are already known.
    """
    if names is None and (whole := _majority_model(models)) is not None:
        return whole
    if names is None:
        counts = Counter((n, x.data) for m in models for n, x in m.arrays.items())
        common = {key for key, count in counts.items() if 2 * count > len(models)}
        every = ((n, x) for m in models for n, x in m.arrays.items())
        arrays = {name: x for name, x in every if (name, x.data) in common}
    else:
        arrays = {n: x for m in models[:1] for n, x in m.arrays.items() if n in names}
    part = Model({"": arrays})
    return part if part.num_bytes >= MIN_MODEL_BYTES else None


def list_equal_arrays(model: Model, other: Model) -> list[str]:
    """Return the arrays that two models have in common, with the same names."""
    common = filter(other.arrays.__contains__, model.arrays)
    return [n for n in common if model.arrays[n].data == other.arrays[n].data]


def _majority_model(models: Sequence[Model]) -> Model | None:
    """Return the model that makes up more than half of the models, if there is one.

    This is the linear-time majority vote of R. S. Boyer and J S. Moore, "MJRTY: A Fast
    Majority Vote Algorithm", 1991. Comparing all pairs could be slow.
    """
    chosen, votes = None, 0
    for model in models:
        chosen = model if votes == 0 else chosen
        votes += 1 if is_same_model(model, chosen) else -1
    count = sum(is_same_model(model, chosen) for model in models)
    return chosen if 2 * count > len(models) else None


def is_same_model(a: Model, b: Model | None) -> bool:
    """Return whether two models have the same records and arrays."""
    if a is b or b is None:
        return a is b
    return a.records == b.records and is_same(a.arrays, b.arrays)


def is_same(a: Mapping[str, Array], b: Mapping[str, Array]) -> bool:
    """Whether two records hold the same arrays in the same order."""
    return a is b or (list(a) == list(b) and all(a[k].data == b[k].data for k in a))
