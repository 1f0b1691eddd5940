"""Store each reference model once per machine, shared by all clients.

With downlink compression, the clients on a machine hold the same reference models. Each
model is a file named after its fingerprint, and each client has a hard link to that
file. The contents therefore exist as long as any client needs them, even if processes
are killed. On file systems without hard links, each client has a copy.
"""

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from fl_lowrank.errors import ProtocolError
from fl_lowrank.feedback_state.client import ClientState

from . import locked_files
from .base import Slot
from .cleanup import LOCK, MEMORY, SHARED, remove_unused_models
from .file_slot import FileSlot


class ReferenceSlot(Slot):
    """A client's reference: a hard link to the shared model, and its own file.

    Parameters
    ----------
    own : FileSlot
        The client's own file. In earlier releases it also held the model.
    fid : bytes
        Id of the run.
    durable, patience
        See `FileHome`.
    """

    def __init__(
        self, own: FileSlot, fid: bytes, *, durable: bool, patience: float
    ) -> None:
        self.memory = None
        self._own = own
        self._fid = fid
        self._durable = durable
        self._patience = patience

    def load(self) -> None:
        """Read the reference; if it is unreadable, log that and treat it as lost."""
        self._own.load()
        self.memory = self._own.memory
        if self.memory is not None and not self.memory.tensors:
            model = self._model_slot(self._link_path(self.memory))
            model.load()
            if model.memory is None:
                self.memory = None
            else:
                self.memory = replace(self.memory, tensors=model.memory.tensors)

    def save(self, client_state: ClientState) -> None:
        """Hard-link the shared model, writing it if necessary, and save the rest."""
        link = self._link_path(client_state)
        shared = link.parent.parent / SHARED
        try:
            locked_files.make_folder(shared, durable=self._durable)
            with locked_files.locked(shared / LOCK, self._patience):
                self._link_to_shared(client_state, link, shared / link.name)
        except OSError, ProtocolError:  # no hard link or no lock: keep a private copy
            self._model_slot(link).save(_shared_part(client_state))
        if not link.exists():  # on a full disk the previous reference is kept
            return
        self._own.save(replace(client_state, tensors={}))
        self.memory = client_state
        for old in link.parent.glob(f"{self._fid.hex()}-model-*{MEMORY}"):
            if old != link:
                # Windows refuses while another client reads the same model; the next
                # save tries again.
                with suppress(OSError):
                    old.unlink()
        remove_unused_models(shared)

    def _link_to_shared(
        self, client_state: ClientState, link: Path, shared: Path
    ) -> None:
        """Hard-link a shared model file; the caller must hold the lock."""
        if link.exists():
            if self.memory is not None and self.memory.base == client_state.base:
                return
            if shared.exists() and link.samefile(shared):  # it could not be read
                shared.unlink()
            link.unlink()
        if not shared.exists():
            self._model_slot(shared).save(_shared_part(client_state))
        locked_files.make_folder(link.parent, durable=self._durable)
        os.link(shared, link)

    def _link_path(self, client_state: ClientState) -> Path:
        name = f"{self._fid.hex()}-model-{client_state.base:016x}{MEMORY}"
        return self._own.path.with_name(name)

    def _model_slot(self, path: Path) -> FileSlot:
        return FileSlot(path, "", self._fid, self._durable, self._own.setting)


def _shared_part(client_state: ClientState) -> ClientState:
    """Return the part of a reference that is the same for all clients."""
    return ClientState(
        client_state.run_id,
        client_state.feedback,
        base=client_state.base,
        tensors=client_state.tensors,
    )
