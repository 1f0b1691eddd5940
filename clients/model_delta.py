"""Computes a client's update: the trained model minus the received model."""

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
from fl_lowrank.model.array_kinds import violates_non_negativity
from fl_lowrank.model.codec import Layout
from fl_lowrank.model.encoding_policy import TrainedArrays, select_uplink_encodings
from fl_lowrank.model.exact_arrays import split_lossy_and_exact
from fl_lowrank.model.precision import undo_rounding
from fl_lowrank.types import State, all_finite
from fl_lowrank.wire import protocol_versions
from fl_lowrank.wire.array_encoding import ArrayEncoding
from fl_lowrank.wire.payloads import TensorLayout
from fl_lowrank.wire.requests import Request

_NUMPY = {torch.float32: np.float32, torch.float64: np.float64}


@dataclass(frozen=True)
class TrainingResult:
    """A model before and after local training, with the encoding of each array.

    Attributes
    ----------
    arrays : TrainedArrays
        The arrays' values.
    lossy : Mapping
        Layouts of the compressed updates; all other arrays are sent exactly.
    encodings : dict
        Encoding of each array, except those that the request requires to be exact.
    factor : float
        Factor by which the model's delta is multiplied to give the update.
    findings : dict
        Findings about the arrays, to be stored for the next update.
    """

    arrays: TrainedArrays
    lossy: Layout
    encodings: dict[str, ArrayEncoding]
    factor: float
    findings: State


def compute_update(
    received: Model, model: Model, request: Request, state: State, weight: float = 1.0
) -> tuple[TrainingResult, dict[str, Tensor]]:
    """Compute the update, and select an encoding for each array.

    Parameters
    ----------
    received, model : Model
        Arrays of the request and of the reply.
    request : Request
        Its patterns name the exact arrays and the personalized arrays.
    state : State
        Holds the findings of earlier updates about the arrays.
    weight : float
        The client's weight.

    Returns
    -------
    tuple of Trained and dict
        The dict holds the updates of the compressed arrays: their delta times the
        weight, divided by `Request.unit`.

    Raises
    ------
    ProtocolError
        If the reply's arrays do not match the received ones.
    InputError
        If training has produced non-finite values.
    """
    after = _align_arrays(received, model, request)
    layout = layout_of_views(after)
    # Older servers require the layout that was sent.
    if request.reads < protocol_versions.OWN_WAYS:
        both = received.layout.keys() & layout.keys()
        names = both if request.reads >= protocol_versions.MANIFESTS else None
        check_same_model(received.layout, layout, names)
    forms = received.layout | layout
    sent = {n: x for n, x in received.views.items() if forms[n] == received.layout[n]}
    before = {n: sent[n] if n in sent else _zeros_like(x) for n, x in after.items()}
    compressed, _ = split_lossy_and_exact(layout, request.exact)
    after |= undo_rounding(sent, after, [name for name in compressed if name in sent])

    beside = {r.prefix + name for r in received.records[1:] for name in r.names}
    arrays = TrainedArrays(layout, before, after, sent, received.arrays.keys(), beside)

    lossy, encodings, notes = select_uplink_encodings(arrays, request, state)
    for name in (
        name
        for name, encoding in encodings.items()
        if encoding == ArrayEncoding("exact", "own")
    ):
        t = replace(layout[name], dtype=torch.float64)
        weighted_update(before, after, {name: t}, 1.0)  # raises for NaN
    zeros = {
        n: _zeros_like(after[n])
        for n, encoding in encodings.items()
        if encoding.is_delta
    }
    factor = weight / request.unit
    update = weighted_update(before | zeros, after, lossy, factor)
    return TrainingResult(arrays, lossy, encodings, factor, notes), update


def drop_residual_if_negative(
    trained: TrainingResult, name: str, with_residual: Tensor
) -> Tensor:
    """Omit the residual from a lossless update if it would cause negative values."""
    before, after, factor = trained.arrays.before, trained.arrays.after, trained.factor
    if not violates_non_negativity(
        after[name], before[name] + (with_residual / factor).numpy()
    ):
        return with_residual
    return weighted_update(before, after, {name: trained.lossy[name]}, factor)[name]


def _align_arrays(
    received: Model, model: Model, request: Request
) -> dict[str, NDArray[Any]]:
    """Return the trained arrays in the order and precision of the received ones.

    The app may have changed either.
    """
    sent, returned, after = received.views, model.views, dict[str, NDArray[Any]]()
    for name in dict.fromkeys([*(n for n in sent if n in returned), *returned]):
        new, old = returned[name], sent.get(name)
        if any(fnmatchcase(name, pattern) for pattern in request.personal):
            new = _zeros_like(new) if old is None else old
        elif old is not None and old.dtype.kind == new.dtype.kind == "f":
            with np.errstate(over="ignore"):  # infinite values are rejected later
                new = new.astype(old.dtype, copy=False)
        after[name] = new
    return after


def _zeros_like(view: NDArray[Any]) -> NDArray[Any]:
    """Return zeros of an array's shape, without allocating them."""
    return np.broadcast_to(np.zeros((), view.dtype), view.shape)


def weighted_update(
    before: Mapping[str, NDArray[Any]],
    after: Mapping[str, NDArray[Any]],
    lossy: Mapping[str, TensorLayout],
    factor: float,
) -> dict[str, Tensor]:
    """Return ``factor * (after - before)`` for the compressed arrays.

    Unchanged entries yield 0 even if they are infinite or NaN, as in an attention mask.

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
    """Check that an update is finite.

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
