"""`FileHome`, which stores client state in one folder per client."""

import hashlib
import os
import re
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

from filelock import BaseFileLock
from flwr.app import Context

from fl_lowrank.errors import SettingError, WireError
from fl_lowrank.parsing import values
from fl_lowrank.runtime.system import user_state_folder

from . import lazy_types, locked_files
from .base import NODE_KEY, VARIABLE, Home, Slot, StateKind, client_key
from .cleanup import (
    FOLDER,
    LOCK,
    MEMORY,
    SHARED,
    remove_old,
    remove_temporary_files,
    remove_unused_models,
)

_SAFE_NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,63}", re.ASCII)


class FileHome(Home):
    """Store client state in files, which are written before each reply is sent.

    Each client has a folder ``<client key>.memory`` that only its owner can access. It
    contains these files:

    - ``<run>.full`` holds the complete state of a run, with a checksum. It is replaced
      atomically.
    - ``<run>.state`` holds a newer protocol state. Requests that change no tensors,
      such as most evaluations, write only this file.
    - ``<run>.before`` holds the state before the last update, for use if that update
      does not reach the server.
    - ``<run>-reference.full`` describes the reference model of downlink compression.
      The model itself is a hard link to a file that the machine's clients share.
    - ``lock`` excludes other processes while the state is read, changed and written.

    If a file is corrupted, truncated or belongs to another client, a warning is logged,
    the state is reset, and the protocol recovers.

    A client keeps the state of all runs in which it participated during the last 30
    days. Each run takes two copies of the state on disk, and a third while the state is
    being replaced. On a full disk the previous state is kept, and later changes are
    lost.

    The state holds the last compressed update and the state of error feedback. On disk,
    the latter takes 1 to 2 models with ``ef``, half of that in bfloat16, 1 with
    ``ef21`` or ``diana``, 2 with ``ef21sgdm``, and 3 with ``efdiana`` or ``dasha``. The
    reference takes one more model, unless the server has ``downlink=None``.

    Parameters
    ----------
    folder : path, optional
        An absolute path, or a path that starts with ``~``; it is created if necessary.
        Several clients can share the folder. On a file system without locks, two
        concurrent requests to a client may cause the loss of its state. The default is
        ``fl-lowrank`` in ``$XDG_STATE_HOME`` if that is set, and otherwise in
        ``~/.local/state``, or in ``%LOCALAPPDATA%`` on Windows.
    durable : bool
        Whether to flush files to disk. If false, a power loss may reset the state.
    patience : float
        Seconds to wait for the lock while another request to the same client holds it.
        The lock is held during compression, but not during local training.

    Raises
    ------
    SettingError
        If the path is relative.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from fl_lowrank.clients import CompressionMod, FileHome
    >>> app = ClientApp(mods=[CompressionMod(memory=FileHome("~/fl-state"))])
    """

    #: The setting that selects another folder, which errors and warnings name.
    _setting = "the mod's argument memory"

    def __init__(
        self,
        folder: str | os.PathLike[str] = "",
        *,
        durable: bool = True,
        patience: float = 60.0,
    ) -> None:
        self.folder = values.parse_path(folder) or _default_folder()
        self.durable = durable
        self.patience = patience
        if not self.folder.is_absolute():
            msg = (
                f"memory: expected an absolute path, found {str(folder)!r}; set "
                f"{self._setting} to the full path, since a client's working directory "
                "is not predictable"
            )
            raise SettingError(msg)

    def path(self, context: Context, fid: bytes, part: StateKind = "memory") -> Path:
        """Return the path of a state file, which need not exist."""
        folder = self.folder / f"{_folder_name(client_key(context))}{FOLDER}"
        name = fid.hex() if part == "memory" else f"{fid.hex()}-{part}"
        return folder / f"{name}{MEMORY}"

    def peek(self, context: Context, fid: bytes) -> lazy_types.ClientState | None:
        """Return the protocol state without locking; see `Home.peek`."""
        from .file_slot import FileSlot  # imports PyTorch

        path = self.path(context, fid)
        with self._require_usable_folder(fid):
            locked_files.make_folder(path.parent, durable=self.durable)
        slot = FileSlot(path, client_key(context), fid, self.durable, self._setting)
        with suppress(WireError, OSError):
            head, _ = slot.read(with_body=False)
            return head.client_state
        return None

    def commit_without_tensors(
        self, context: Context, request: lazy_types.Request, part: StateKind
    ) -> bool:
        """Read and write only a header; see `Home.commit_without_tensors`."""
        from .file_slot import FileSlot  # imports PyTorch

        path = self.path(context, request.run_id, part)
        slot = FileSlot(
            path, client_key(context), request.run_id, self.durable, self._setting
        )
        lock = locked_files.locked(path.parent / LOCK, self.patience, required=False)
        # `open` reports what is wrong with the folder or the file.
        with suppress(WireError, OSError), lock:
            return slot.commit_in_header(request)
        return False

    @contextmanager
    def open(
        self, context: Context, fid: bytes, part: StateKind = "memory"
    ) -> Iterator[Slot]:
        """Open one part of a client's state while holding the client's lock."""
        from .file_slot import FileSlot  # imports PyTorch
        from .reference import ReferenceSlot  # imports PyTorch

        path, lock = self.path(context, fid, part), None
        with self._require_usable_folder(fid):
            lock = self._lock(path.parent)
        try:
            slot: FileSlot | ReferenceSlot
            slot = FileSlot(path, client_key(context), fid, self.durable, self._setting)
            if part == "reference":
                slot = ReferenceSlot(
                    slot, fid, durable=self.durable, patience=self.patience
                )
            # On a full disk there may be no lock, and cleaning up would not be safe.
            if lock is not None:
                with suppress(OSError):
                    remove_temporary_files(path.parent)
                    if not path.exists():
                        remove_old(path)
                        remove_unused_models(self.folder / SHARED)
            slot.load()
            yield slot
        finally:
            if lock is not None:
                locked_files.release(lock)

    def _require_usable_folder(self, fid: bytes) -> AbstractContextManager[None]:
        """Reject an unusable folder, unless this run already has files there."""
        files = f"*{FOLDER}/{fid.hex()}*{MEMORY}"
        return locked_files.require_usable_folder(
            self.folder, self._setting, lambda: any(self.folder.glob(files))
        )

    def _lock(self, folder: Path) -> BaseFileLock:
        while True:
            locked_files.make_folder(folder, durable=self.durable)
            # Another process's cleanup may remove the folder before it is locked.
            with suppress(FileNotFoundError):
                return locked_files.acquire(folder / LOCK, self.patience)


class NodeFileHome(FileHome):
    """A `FileHome` whose folder the node selects, because the app has named none.

    ``setting`` is the node's setting that selects another folder.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str] = "",
        setting: str = VARIABLE,
        *,
        durable: bool = True,
    ) -> None:
        self._setting = setting
        super().__init__(folder, durable=durable)


def _default_folder() -> Path:
    """Return the default folder for client state.

    Raises
    ------
    SettingError
        If the user has no home folder.
    """
    try:
        return user_state_folder() / "fl-lowrank"
    except RuntimeError as error:
        msg = (
            "memory: expected a home folder for the node's user, found none; set "
            f"{VARIABLE}, or pass --node-config '{NODE_KEY}=\"/a/folder\"'"
        )
        raise SettingError(msg) from error


def _folder_name(key: str) -> str:
    """Return a folder name that is unique to a key and valid on any file system."""
    if _SAFE_NAME.fullmatch(key):
        return key
    return f"={hashlib.sha256(key.encode(errors='surrogatepass')).hexdigest()}"
