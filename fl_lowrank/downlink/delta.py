"""Compress the delta between a model and the reference, and apply such deltas."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import starmap
from typing import Any, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..model.codec import Layout, ModelCodec
from ..model.corrections import (
    Correction,
    Corrections,
    find_mask,
    pack_corrections,
    zero_entries,
)
from ..model.encoding import iter_update, read_sizes
from ..model.lazy import (
    NumpyViews,
    Source,
    TensorStore,
    from_sources,
    merge,
    provide,
    spill,
)
from ..model.review import Draft, encode_and_review
from ..numerics.entries import allocate, working_dtype
from ..plan.rules import ArrayPlan, Mode, Reason
from ..plan.values import find_endangered, find_positive_runs, has_zeros
from ..rng import Rng
from ..runtime.default_device import cpu_by_default
from ..sampling import Arrays
from ..types import State, Tensors, all_finite
from ..wire.framing import Buffer, prefix_with_length, split_by_length
from ..wire.payloads import TensorLayout, num_bytes
from ..wire.protocol_versions import CORRECTIONS

Plans: TypeAlias = Mapping[str, ArrayPlan]

#: Begins a delta whose corrections precede its update.
_CORRECTED = b"FC"
#: Decoded deltas are cached for small models, where decoding takes as long as training.
_MAX_CACHED_MODEL_BYTES, _NUM_CACHED_DELTAS = 1_000_000, 8


class _NotFiniteError(Exception):
    """An infinite or NaN entry has changed, so there is no delta."""


def difference(model: Tensors, reference: Tensors, layout: Layout) -> Tensors:
    """Return ``model - reference`` in the dtypes of the layout; see `provide`.

    Equal entries yield 0, even if they are infinite or NaN. All others must be finite.
    """

    def subtract(name: str) -> Tensor:
        new, old = (x[name].to(layout[name].dtype) for x in (model, reference))
        change = torch.sub(new, old, out=allocate(new.shape, new.dtype))
        if not all_finite(change):
            change[(new == old) | (new.isnan() & old.isnan())] = 0.0
            if not all_finite(change):
                raise _NotFiniteError(name)
        return change

    return provide(layout, subtract)


def working_layout(layout: Layout) -> dict[str, TensorLayout]:
    """Return the layout of a delta between arrays of this layout."""
    return {n: TensorLayout(t.shape, working_dtype(t.dtype)) for n, t in layout.items()}


def split_delta(data: bytes) -> tuple[Buffer, Buffer]:
    """Return the packed corrections of a delta, which may be empty, and its update."""
    if data.startswith(_CORRECTED):
        return split_by_length(memoryview(data)[len(_CORRECTED) :])
    return b"", data


def list_sizes(data: bytes, layout: Layout) -> list[tuple[tuple[str, ...], int]]:
    """Return the arrays of each part of a delta, with the part's size in bytes."""
    packed, update = split_delta(data)
    sizes = read_sizes(update, tuple(layout)).items() if update else ()
    return [*sizes, *Corrections(packed, layout, {}).sizes]


@cpu_by_default()
def apply_delta(reference: Tensors, data: bytes, layout: Layout) -> Tensors:
    """Decode a delta and return the reference with the delta added; see `spill`.

    Raises
    ------
    WireError
        If ``data`` is not exactly one encoded delta with this layout.
    """
    packed, update = split_delta(data)
    changes: Iterable[tuple[str, Tensor]]
    if num_bytes(layout) <= _MAX_CACHED_MODEL_BYTES:
        changes = _decode_cached(bytes(update), tuple(layout.items())).items()
    else:
        changes = iter_update(update, layout)
    corrections = Corrections(packed, layout, NumpyViews(reference))

    def add(name: str, change: Tensor) -> tuple[str, Tensor]:
        x = _add_change(reference[name], change)
        if name in corrections:
            x = torch.from_numpy(corrections[name].apply(x.numpy()))
        return name, x

    return spill(layout, starmap(add, changes))


@cpu_by_default()
def _add_change(old: Tensor, change: Tensor) -> Tensor:
    """Add in this thread, since PyTorch's workers may flush subnormal numbers."""
    total = allocate(old.shape, change.dtype)
    np.add(old.to(change.dtype).numpy(), change.numpy(), out=total.numpy())
    return total.to(old.dtype)


@lru_cache(maxsize=_NUM_CACHED_DELTAS)
def _decode_cached(
    data: bytes, layout: tuple[tuple[str, TensorLayout], ...]
) -> Tensors:
    """Decode a delta once for all simulated clients that share this process."""
    return dict(iter_update(data, dict(layout)))


def _omit_corrected(change: Tensors, model: Arrays, plans: Plans, name: str) -> Tensor:
    """Return a delta without the entries that corrections will set."""
    if plans[name].mode is Mode.EXACT:
        return torch.zeros_like(change[name])
    x = model[name]
    return zero_entries(change[name], x == 0.0) if has_zeros(x) else change[name]


@dataclass
class Delta(Draft):
    """The delta from a reference to a model, which `compress` encodes.

    Attributes
    ----------
    reference : Mapping
        The arrays that the receivers hold.
    layout : Layout
        Layout of the payload.
    select_target : callable
        Returns the arrays that the receivers should get under the given plans.
    plan_again : callable
        Returns new plans, given the last ones and the decoded arrays.
    state, rng
        See `ModelCodec.encode`. After `compress`, ``state`` is the new state.
    lossless : collection of str
        Arrays that are sent losslessly whatever their plans are.
    keeps_variances : bool
        Whether all entries of positive runs arrive exactly. That is needed where later
        deltas apply to the result, but do not correct its error.
    result : Mapping
        The reference plus the decoded delta.
    """

    reference: Tensors
    layout: Layout
    select_target: Callable[[Plans], Tensors]
    plans: Plans
    plan_again: Callable[[Plans, Arrays], Plans]
    state: State = field(default_factory=dict)
    rng: Rng = field(default_factory=lambda: Rng(0))
    lossless: Collection[str] = ()
    limits_error: bool = False
    keeps_variances: bool = False
    result: Tensors = field(init=False)

    def compress(self, codec: ModelCodec) -> bytes | None:
        """Return the encoded delta; None if an infinite or NaN entry has changed."""
        self._takes_corrections = codec.reads >= CORRECTIONS
        self.limits_error &= codec.shared_compressor is not None
        try:
            encode_and_review(self, codec)
        except _NotFiniteError:
            return None
        self.state = self._next_state
        if not self.corrections:
            return self.data
        return _CORRECTED + prefix_with_length(self.corrections) + self.data

    def encode(self, codec: ModelCodec) -> None:
        """See `Draft`."""
        target = self.select_target(self.plans)
        self.model = NumpyViews(target)
        change = difference(target, self.reference, self.layout)
        lossless = {*self.lossless, *self.select_names(Mode.LOSSLESS)}
        if self._takes_corrections:
            # Not a bound method, whose reference cycle would keep the model in RAM.
            read = partial(_omit_corrected, change, self.model, self.plans)
            self._input = provide(self.layout, read)
        else:
            self._input = change
            lossless.update(self.select_names(Mode.EXACT))
        relative = {*self.select_names(Mode.RELATIVE)} - lossless
        encoded = codec.encode(self._input, self.state, self.rng, lossless, relative)
        (self.data, self._next_state), self.signal = encoded, encoded.squared_norm
        decoded = encoded.iter_tensors(self.layout)
        added = ((name, _add_change(self.reference[name], x)) for name, x in decoded)
        self.result = spill(self.layout, added)

    def read_input(self, name: str) -> NDArray[Any]:
        """See `Draft`."""
        return self._input[name].numpy()

    def compute_error(self, name: str) -> NDArray[Any]:
        """See `Draft`."""
        return np.asarray(self.model[name] - self._decode(name))

    def _decode(self, name: str) -> NDArray[Any]:
        """Return an array of the result, with the zeros that its mask will restore."""
        x, true = self.result[name].numpy(), self.model[name]
        return x * (true != 0.0) if self._takes_corrections and has_zeros(true) else x

    def review(self, *, is_refined: bool) -> None:
        """See `Draft`."""
        del is_refined
        decoded = provide(self.layout, lambda n: torch.as_tensor(self._decode(n)))
        self.plans = self.plan_again(self.plans, NumpyViews(decoded))

    def correct(self) -> None:
        """See `Draft`."""
        packed, corrected = dict[str, bytes](), dict[str, Source]()
        store = TensorStore(self.layout)
        for name, t in self.layout.items() if self._takes_corrections else ():
            decoded = self.result[name].numpy()
            if not (correction := self._find_correction(name, decoded)).is_empty:
                packed[name] = correction.pack(self.reference[name].numpy(), t.dtype)
                corrected[name] = store.add(torch.from_numpy(correction.apply(decoded)))
        self.corrections = pack_corrections(packed, self.layout)
        self.result = merge(self.result, from_sources(corrected))

    def _find_correction(self, name: str, decoded: NDArray[Any]) -> Correction:
        true, zeros = self.model[name], None
        if self.plans[name].mode is Mode.EXACT:
            differs = (decoded != true).reshape(-1)
            # Listing all entries costs no more than their values.
            places = np.flatnonzero(differs | (differs.sum() > true.size / 8))
        else:
            is_named = self.plans[name].reason is Reason.NAMED
            places = (
                np.empty(0, np.int64) if is_named else find_endangered(true, decoded)
            )
            if self.keeps_variances and (runs := find_positive_runs(true)) is not None:
                places = np.flatnonzero(runs & (decoded != true))
            if has_zeros(true) or has_zeros(decoded):
                zeros = find_mask(true == 0.0, decoded)
        return Correction(true.size, zeros, places, true.reshape(-1)[places])
