"""A legacy client's ``get_parameters``, in the role of its ``initial_arrays``.

A server without an initial model takes that model from one client. The other clients
have often loaded the same weights, and need not download them.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from logging import DEBUG
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, Context

from fl_lowrank.downlink.initial import fingerprint_content
from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.arrays import provide_tensors, views_of
from fl_lowrank.flower.internals import is_deployed, log
from fl_lowrank.model.lazy import Source, TensorStore, from_sources, select, sources_of
from fl_lowrank.runtime.simulated_state import get_run_cache
from fl_lowrank.types import Tensors
from fl_lowrank.wire.refusals import Refusal
from fl_lowrank.wire.requests import OFFERED_KEY

from .initial_arrays import LOADING

#: A smaller array may have so few possible values that its fingerprint reveals it.
_MIN_BYTES = 1024


@dataclass
class _ProcessCopy:
    """The arrays that all clients of this process have returned, in a temporary file.

    Simulated clients may share one module. Once any client has been given a model, that
    module may have changed, and the other clients offer this copy instead.
    """

    arrays: dict[str, Source] | None = None  # by fingerprint
    is_final: bool = False

    def add(self, returned: Tensors) -> None:
        """Keep the first client's arrays, and drop those that a later client lacks."""
        if self.is_final or is_deployed():  # a SuperNode's process serves one message
            return
        if self.arrays is None:
            store = TensorStore({}, to_disk=True)
            self.arrays = {key: store.add(x) for key, x in returned.items()}
        else:
            self.arrays = {k: x for k, x in self.arrays.items() if k in returned}


def _get_copy(run_id: bytes) -> _ProcessCopy:
    copy: _ProcessCopy = get_run_cache(run_id).setdefault("offered", _ProcessCopy())
    return copy


def record_model_in_process(run_id: bytes) -> None:
    """Record that an app in this process is about to be given a model."""
    with LOADING:
        _get_copy(run_id).is_final = True


@dataclass
class OfferedParameters:
    """Offers the result of ``get_parameters``, for a client's first model only."""

    get_parameters: Callable[[], ArrayRecord]

    def describe(self, run_id: bytes) -> dict[str, bytes]:
        """Return the arrays' fingerprints for a registration."""
        with LOADING:
            copy = _get_copy(run_id)
            keys = list(copy.arrays or ()) if copy.is_final else list(self._load(copy))
        data = b"".join(int(key, 16).to_bytes(8, "little") for key in keys)
        return {OFFERED_KEY: data} if data else {}

    def find(self, context: Context, run_id: bytes, wanted: Collection[str]) -> Tensors:
        """Return the arrays with the ``wanted`` fingerprints.

        Raises
        ------
        ProtocolError
            If the client no longer has them. The server then sends a first message.
        """
        del context
        with LOADING:
            copy = _get_copy(run_id)
            found = from_sources(copy.arrays or {})
            if not found.keys() >= set(wanted):
                found = self._load(copy)
        if not found.keys() >= set(wanted):
            msg = (
                f"{Refusal.MISSING}: expected get_parameters to return the same arrays "
                "as before, found others; the server will send the model"
            )
            raise ProtocolError(msg)
        return select(found, wanted)

    def _load(self, copy: _ProcessCopy) -> Tensors:
        """Call the app; return its large arrays by fingerprint, or none if it fails."""
        try:
            with _restoring_generators():
                arrays = provide_tensors(views_of(self.get_parameters()))
            sources = sources_of(arrays)
            large = {
                f"{fingerprint_content(x):x}": sources[name]
                for name, x in arrays.items()
                if x.nbytes >= _MIN_BYTES
            }
        except Exception as error:  # plain Flower might never have called this client
            log(DEBUG, "CompressionMod: get_parameters has failed: %r", error)
            return {}
        returned = from_sources(large)
        copy.add(returned)
        return returned


@contextmanager
def _restoring_generators() -> Iterator[None]:
    """Undo the draws from global generators, so that the app trains as it would."""
    numpy_random: Any = np.random  # apps use its legacy generator
    python_state, numpy_state = random.getstate(), numpy_random.get_state()
    cuda: Any = torch.cuda
    gpus = range(cuda.device_count()) if cuda.is_initialized() else ()
    try:
        with torch.random.fork_rng(gpus, device_type="cuda"):
            yield
    finally:
        random.setstate(python_state)
        numpy_random.set_state(numpy_state)
