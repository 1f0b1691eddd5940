"""Reconstructs the compressed models that the clients of a secure round have held."""

from typing import Any

from numpy.typing import NDArray

from fl_lowrank.downlink.delivery import Encoding
from fl_lowrank.downlink.delta import apply_delta, working_layout
from fl_lowrank.downlink.store import ReferenceStore
from fl_lowrank.types import Tensors
from fl_lowrank.wire.payloads import layout_of

from ...messaging.compressed_downlink import CompressedDownlink
from ...messaging.run_state import RunState


class HeldModel:
    """A compressed model as its recipients have decoded it; read only if needed."""

    def __init__(self, encoding: Encoding, store: ReferenceStore) -> None:
        self._encoding, self._store = encoding, store
        self._tensors: Tensors | None = None

    def is_exact(self, name: str) -> bool:
        """Return whether the clients have received an array without loss."""
        return not self._encoding.plans[name].is_lossy

    def read(self, name: str) -> NDArray[Any] | None:
        """Return the clients' flat copy of a lossy array; None if it is not stored."""
        encoding = self._encoding
        if not encoding.reference.arrays:  # the store has had no room
            return None
        if self._tensors is None:
            self._tensors = stored = self._store.read(encoding.reference)
            if encoding.rest:
                layout = working_layout(layout_of(stored))
                self._tensors = apply_delta(stored, encoding.rest, layout)
        return self._tensors[name].numpy().reshape(-1)


def find_held_model(
    state: RunState, node: int, known: dict[tuple[int, bytes], HeldModel]
) -> HeldModel | None:
    """Return the model in a node's last request; None if that model was exact.

    ``known`` collects the models of a round, so that each is decoded at most once.
    """
    if not isinstance(state.downlink, CompressedDownlink):
        return None
    server = state.downlink.server
    encoding = server.activity.encodings.get(state.registry.client_key(node))
    if encoding is None or (encoding.reference.parent is None and not encoding.rest):
        return None
    key = encoding.reference.id, encoding.rest
    return known.setdefault(key, HeldModel(encoding, server.store))
