"""What training has changed: compares the model of a reply with the received one."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fl_lowrank.errors import InputError
from fl_lowrank.flower.arrays import Model, check_same_model, layout_of_views
from fl_lowrank.model.array_kinds import leaves_range
from fl_lowrank.model.codec import Layout
from fl_lowrank.model.exact_arrays import split_layout
from fl_lowrank.model.precision import undo_rounding
from fl_lowrank.model.travel import TrainedArrays, ways_up
from fl_lowrank.types import State, all_finite
from fl_lowrank.wire import levels
from fl_lowrank.wire.payloads import TensorLayout
from fl_lowrank.wire.requests import Request
from fl_lowrank.wire.ways import Way

_NUMPY = {torch.float32: np.float32, torch.float64: np.float64}


@dataclass(frozen=True)
class Trained:
    """A model before and after training, and how its arrays travel.

    Attributes
    ----------
    arrays : TrainedArrays
        Their numbers.
    lossy : Mapping
        Layouts of the updates; all other arrays travel exactly.
    ways : dict
        How arrays travel, but for those that do so exactly by the request.
    factor : float
        Updates are the model's change times this number.
    notes : dict
        What the next turn must know of this one.
    """

    arrays: TrainedArrays
    lossy: Layout
    ways: dict[str, Way]
    factor: float
    notes: State


def compare(
    received: Model, model: Model, request: Request, state: State, weight: float = 1.0
) -> tuple[Trained, dict[str, Tensor]]:
    """Compare the arrays of a reply with those of its request.

    Parameters
    ----------
    received, model : Model
        Arrays of the request and of the reply.
    request : Request
        Its patterns say which arrays travel exactly, and which stay with the client.
    state : State
        Holds what earlier turns have found about the arrays.
    weight : float
        The client's weight.

    Returns
    -------
    tuple of Trained and dict
        The latter has the updates of the compressed arrays: their change times the
        weight, divided by `Request.unit`.

    Raises
    ------
    ProtocolError
        If the reply's arrays do not fit the received ones.
    InputError
        If training has made numbers that are not finite.
    """
    after = _aligned(received, model, request)
    layout = layout_of_views(after)
    if request.reads < levels.OWN_WAYS:  # each array must have the form that was sent
        both = received.layout.keys() & layout.keys()
        names = both if request.reads >= levels.MANIFESTS else None
        check_same_model(received.layout, layout, names)
    forms = received.layout | layout
    sent = {n: x for n, x in received.views.items() if forms[n] == received.layout[n]}
    before = {n: sent[n] if n in sent else _zeros_like(x) for n, x in after.items()}
    compressed, _ = split_layout(layout, request.exact)
    after |= undo_rounding(sent, after, [name for name in compressed if name in sent])

    beside = {r.prefix + name for r in received.records[1:] for name in r.names}
    arrays = TrainedArrays(layout, before, after, sent, received.arrays.keys(), beside)

    lossy, ways, notes = ways_up(arrays, request, state)
    for name in (name for name, way in ways.items() if way == Way("exact", "own")):
        t = replace(layout[name], dtype=torch.float64)
        weighted_update(before, after, {name: t}, 1.0)  # which refuses NaN
    zeros = {n: _zeros_like(after[n]) for n, way in ways.items() if way.is_change}
    factor = weight / request.unit
    update = weighted_update(before | zeros, after, lossy, factor)
    return Trained(arrays, lossy, ways, factor, notes), update


def within_range(trained: Trained, name: str, with_error: Tensor) -> Tensor:
    """Leave the stored error out of an update without loss that it leads below zero."""
    before, after, factor = trained.arrays.before, trained.arrays.after, trained.factor
    if not leaves_range(after[name], before[name] + (with_error / factor).numpy()):
        return with_error
    return weighted_update(before, after, {name: trained.lossy[name]}, factor)[name]


def _aligned(
    received: Model, model: Model, request: Request
) -> dict[str, NDArray[Any]]:
    """Give trained arrays in the order and precision in which they were received.

    The app may return them in others.
    """
    sent, returned, after = received.views, model.views, dict[str, NDArray[Any]]()
    for name in dict.fromkeys([*(n for n in sent if n in returned), *returned]):
        new, old = returned[name], sent.get(name)
        if any(fnmatchcase(name, pattern) for pattern in request.personal):
            new = _zeros_like(new) if old is None else old
        elif old is not None and old.dtype.kind == new.dtype.kind == "f":
            with np.errstate(over="ignore"):  # infinite numbers are refused later
                new = new.astype(old.dtype, copy=False)
        after[name] = new
    return after


def _zeros_like(view: NDArray[Any]) -> NDArray[Any]:
    """Give zeros of an array's shape that take no memory."""
    return np.broadcast_to(np.zeros((), view.dtype), view.shape)


def weighted_update(
    before: Mapping[str, NDArray[Any]],
    after: Mapping[str, NDArray[Any]],
    lossy: Mapping[str, TensorLayout],
    factor: float,
) -> dict[str, Tensor]:
    """Give ``factor * (after - before)`` for the compressed arrays.

    Unchanged entries give 0 even if they are infinite or NaN, as in a mask of minus
    infinity.

    Raises
    ------
    InputError
        If an update is not finite; the message names its array.
    """
    update = {}
    for name, t in lossy.items():
        new, old = after[name], before[name]
        with np.errstate(invalid="ignore"):
            difference = np.subtract(new, old, order="C", dtype=_NUMPY[t.dtype])
        change = torch.from_numpy(np.asarray(difference)).mul_(factor)
        if not all_finite(change):
            same = (new == old) | (np.isnan(new) & np.isnan(old))
            change[torch.from_numpy(np.array(same, order="C"))] = 0.0
            check_finite({name: change})
        update[name] = change
    return update


def check_finite(update: Mapping[str, Tensor]) -> None:
    """Refuse an update that is not finite.

    Raises
    ------
    InputError
        If a tensor is not finite; the message names it.
    """
    for name, value in update.items():
        if not all_finite(value):
            msg = (
                f"the update of {name!r} holds NaN or infinite numbers; training has "
                "probably diverged, lower the learning rate"
            )
            raise InputError(msg)
