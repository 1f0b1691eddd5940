"""``initial_arrays=True``: a legacy client's ``get_parameters`` as its initial arrays.

Once an app has been given a model, that method may return weights that were trained on
private data. No fingerprint of such weights must reach the server.

The call leaves ``Context.state`` and the global random generators unchanged. A client
still downloads the arrays that differ from the server's. It downloads the whole model
if ``get_parameters`` fails, after a resume, and with ``registration=False``.
"""

from collections.abc import Collection
from contextlib import AbstractContextManager
from dataclasses import dataclass
from logging import WARNING
from typing import Any

import torch
from flwr.app import ConfigRecord, Context

from fl_lowrank.downlink.initial import MIN_OFFERED_BYTES, fingerprint_content
from fl_lowrank.errors import ProtocolError
from fl_lowrank.flower.conversions import provide_tensors, views_of
from fl_lowrank.flower.internals import is_deployed, log
from fl_lowrank.initial_model import LOADING, restore_generators
from fl_lowrank.model.lazy import Source, TensorStore, from_sources, select, sources_of
from fl_lowrank.runtime.simulated_state import get_run_cache
from fl_lowrank.types import Tensors
from fl_lowrank.wire.refusals import Refusal
from fl_lowrank.wire.requests import OFFERED_KEY, REQUEST_KEY

from .legacy_parameters import LEGACY_PARAMETERS

#: Key of a record in the Context of a client whose app has been given a model.
_HAS_MODEL_KEY = f"{REQUEST_KEY}-has-model"
_FAILED = (
    "CompressionMod: get_parameters has raised %r, so this client downloads the "
    "initial model; fix that method, or remove initial_arrays=True"
)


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


def record_model_in_context(context: Context) -> None:
    """Record that a client's app is given a model, for the client's later messages."""
    context.state[_HAS_MODEL_KEY] = ConfigRecord()


def has_model_in_context(context: Context) -> bool:
    """Return whether `record_model_in_context` has been called for a client."""
    return _HAS_MODEL_KEY in context.state


@dataclass
class OfferedParameters:
    """Offers the result of ``get_parameters``, for a client's first model only.

    Attributes
    ----------
    is_closed : bool
        Whether the mod has passed a model to an app, in any run. A mod may serve many
        simulated clients, and those that follow offer only the copy of the process.
    """

    is_closed: bool = False
    #: The value of ``initial_arrays``, as in `InitialArrays`.
    source = True

    def record_model(self, run_id: bytes) -> None:
        """Record that an app in this process is about to be given a model of a run."""
        with LOADING:
            _get_copy(run_id).is_final = True

    def describe(self, run_id: bytes) -> dict[str, bytes]:
        """Return the arrays' fingerprints for a registration."""
        with LOADING:
            copy = _get_copy(run_id)
            if copy.is_final or self.is_closed:
                keys = list(copy.arrays or ())
            else:
                keys = list(self._load(copy))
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
            with restore_generators(), _restore_gpu_generators():
                arrays = provide_tensors(views_of(LEGACY_PARAMETERS.get()()))
            sources = sources_of(arrays)
            large = {
                f"{fingerprint_content(x):x}": sources[name]
                for name, x in arrays.items()
                if x.nbytes >= MIN_OFFERED_BYTES
            }
        except Exception as error:  # plain Flower might never have called this client
            log(WARNING, _FAILED, error)
            return {}
        returned = from_sources(large)
        copy.add(returned)
        return returned


def _restore_gpu_generators() -> AbstractContextManager[None]:
    """Return a context that undoes the draws on the GPUs that are in use."""
    cuda: Any = torch.cuda
    gpus = range(cuda.device_count()) if cuda.is_initialized() else ()
    context: AbstractContextManager[None] = torch.random.fork_rng(
        gpus, device_type="cuda"
    )
    return context
