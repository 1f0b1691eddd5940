"""The interface of storage backends for client state."""

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager
from typing import Literal

from flwr.app import Context

from fl_lowrank.runtime.files import STATE_FOLDER_VARIABLE

from . import lazy_types

#: Node config key and environment variable that set the folder for client state.
NODE_KEY = "fl-lowrank-memory-dir"
VARIABLE = STATE_FOLDER_VARIABLE

#: Parts of a client's state: the error-feedback state of model updates, the reference
#: model of downlink compression, the last model that was not the shared one, the
#: error-feedback state of exchanged optimizer moments, the client's own moments, and
#: the bits that it has omitted from a masked reply.
type StateKind = Literal[
    "memory", "reference", "own-model", "moments", "own-moments", "omitted-bits"
]


def client_key(context: Context) -> str:
    """Return this client's identifier, which is the same in every run."""
    partition = context.node_config.get("partition-id")
    return f"node-{context.node_id}" if partition is None else f"partition-{partition}"


class Slot(ABC):
    """One client's state for one run, held open by a request.

    Attributes
    ----------
    memory : ClientState, optional
        The state as last saved; None if there is none, or if it is unreadable.
    """

    # A dataclass evaluates its annotations, which would import PyTorch.
    memory: "lazy_types.ClientState | None"  # noqa: UP037 - imported for types only

    @abstractmethod
    def save(self, client_state: lazy_types.ClientState) -> None:
        """Replace the stored state atomically.

        When this method returns, the state is as durable as the backend allows. On a
        full disk the previous state is kept, and a warning is logged. The reply can
        still be sent: the server's next request then acknowledges an update that the
        stored state does not know, so the client treats its state as lost.
        """


class Home(ABC):
    """Base class of storage backends, which store a state for each client and run."""

    @abstractmethod
    def peek(self, context: Context, fid: bytes) -> lazy_types.ClientState | None:
        """Return the protocol state of a run without its tensors, and without locking.

        The result may be outdated by the time it is used. It serves only to skip local
        training whose result would be rejected.

        Raises
        ------
        SettingError
            As for `open`.
        """

    def commit_without_tensors(
        self, context: Context, request: lazy_types.Request, part: StateKind
    ) -> bool:
        """Accept a request and commit the pending update, if that needs no tensors.

        Returns whether that was done; otherwise the caller must open the state. Raises
        the errors of `open` and of `accept_request`.
        """
        del context, request, part
        return False

    @abstractmethod
    def open(
        self, context: Context, fid: bytes, part: StateKind = "memory"
    ) -> AbstractContextManager[Slot]:
        """Open one part of a client's state; other requests wait until the block ends.

        Raises
        ------
        ProtocolError
            If another request has held the state for too long.
        SettingError
            If the backend's folder cannot be used.
        """
