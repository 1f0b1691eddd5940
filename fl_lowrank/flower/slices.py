"""Replies that hold the leading slices of the received arrays, as submodels do.

Both ends cut the request's model down to these slices. From there on, the reply is an
ordinary update of that smaller model.
"""

from typing import Any

from numpy.typing import NDArray

from ..errors import WireError
from ..plan.alignment import is_list
from ..plan.relations import find_deltas, is_derived, sample_floats
from ..wire.payloads import Layout
from .conversions import layout_of_views, record_of_views
from .model import Model


def find_slices(received: Model, returned: Model) -> Layout:
    """Return the layouts of the slices that the arrays of a reply were trained from.

    A smaller array may also be unrelated, so its values must show its origin. If the
    reply has all arrays of the model, the majority of its entries decides: biases may
    start at zero, and deltas resemble nothing.
    """
    slices = {
        name: _cut(received.views[name], x.shape)
        for name, x in returned.views.items()
        if x.dtype.kind == "f" and _can_cut(received, name, x.shape)
    }
    old = sample_floats(slices)
    new = sample_floats({name: returned.views[name] for name in slices})
    found = {name for name in new if is_derived(old[name], new[name])}
    if returned.views.keys() == received.views.keys():
        size = sum(new[name].size for name in found | find_deltas(old, new))
        if 2 * size > sum(x.size for x in returned.views.values()):
            found = set(slices)
    # In a list that has shifted, a vector of ones resembles a slice of any longer one.
    vectors = {x.shape for x in received.views.values() if x.ndim == 1}
    has_list = any(is_list(record.names) for record in returned.records)
    if has_list and all(slices[name].shape in vectors for name in found):
        return {}
    return layout_of_views({name: x for name, x in slices.items() if name in found})


def cut_model[ModelT: Model](model: ModelT, slices: Layout) -> ModelT:
    """Return a model in which some arrays are replaced by their leading slices.

    Raises
    ------
    WireError
        If the model has no such slice.
    """
    for name, t in slices.items():
        if not _can_cut(model, name, t.shape):
            msg = (
                f"array {name!r}: expected a slice of the array that was sent, found "
                f"the shape {t.shape}; the reply is corrupted"
            )
            raise WireError(msg)
    views = {name: _cut(model.views[name], t.shape) for name, t in slices.items()}
    return model.with_arrays(record_of_views(views)) if views else model


def _can_cut(model: Model, name: str, shape: tuple[int, ...]) -> bool:
    x = model.views.get(name)
    if x is None or x.dtype.kind != "f" or x.shape == shape or x.ndim != len(shape):
        return False
    fits = all(0 < size <= whole for size, whole in zip(shape, x.shape, strict=True))
    return fits and not model.arrays[name].dtype.startswith("complex")


def _cut(x: NDArray[Any], shape: tuple[int, ...]) -> NDArray[Any]:
    return x[tuple(map(slice, shape))]
