"""`FileHome`: a folder for each client, in it a file for each of its trainings."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

from flwr.app import Context

from fl_lowrank.errors import SettingError, WireError
from fl_lowrank.memory.client import Memory
from fl_lowrank.parsing import values
from fl_lowrank.system import user_state_folder

from . import locked_files
from .base import NODE_KEY, VARIABLE, Home, Kept, Slot, client_key
from .cleanup import FOLDER, LOCK, MEMORY, remove_old, remove_unfinished
from .file_slot import FileSlot
from .reference import ReferenceSlot

_PLAIN = re.compile(r"[a-z0-9][a-z0-9_-]{0,63}", re.ASCII)


class FileHome(Home):
    """Keeps memories in files below a folder, durable before a reply leaves.

    Each client has a folder ``<client key>.memory`` that its owner alone can open. In
    it ``<training>.full`` is one memory with a checksum, replaced as a whole or not at
    all. If models come compressed, ``<training>-reference.full`` belongs to the
    reference, whose model is a link to a file that all its followers share. A request
    that changes only the state of the protocol, as most evaluations do, writes only
    that, to ``<training>.state``. ``<training>.before`` is the memory before the last
    turn, until a request says that this has arrived. A file that is damaged, cut or of
    another client counts as a lost memory: it is logged, and the protocol recovers. The
    file ``lock`` keeps other processes away while a memory is read, changed and
    written.

    A client keeps the memories of all trainings that it has taken part in during the
    last 30 days. On disk that takes two memories for each training, and one more while
    a memory is replaced. On a full disk the older memory stays, and later changes are
    lost.

    Parameters
    ----------
    folder : path, optional
        An absolute path, or one that begins with ``~``; made if need be. Several
        clients can share it. If its file system has no locks (``flock``), two requests
        of a client at once may cost its memory. By default it is ``fl-lowrank`` in the
        user's state folder.
    durable : bool
        False: a loss of power may lose memories, but not damage them.
    patience : float
        Seconds to wait while another request of the same client uses the memory. That
        is during compression, not during training: two requests can train at once.

    Raises
    ------
    SettingError
        If the path is relative.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from fl_lowrank.clients import CompressionMod, FileHome
    >>> app = ClientApp(mods=[CompressionMod(memory=FileHome("/var/lib/fl"))])
    """

    def __init__(
        self,
        folder: str | os.PathLike[str] = "",
        *,
        durable: bool = True,
        patience: float = 60.0,
    ) -> None:
        self.folder = values.path(folder) or _state_folder()
        self.durable = durable
        self.patience = patience
        if not self.folder.is_absolute():
            msg = (
                f"memory: expected an absolute path, found {str(folder)!r}; clients "
                "are started in folders that are not theirs"
            )
            raise SettingError(msg)

    def path(self, context: Context, fid: bytes, part: Kept = "memory") -> Path:
        """Give the path of a memory's file, which need not exist."""
        folder = self.folder / f"{_folder_name(client_key(context))}{FOLDER}"
        name = fid.hex() if part == "memory" else f"{fid.hex()}-{part}"
        return folder / f"{name}{MEMORY}"

    def peek(self, context: Context, fid: bytes) -> Memory | None:
        """Read the state without the lock; `SettingError` as for `open`."""
        path = self.path(context, fid)
        with self._usable(fid):
            locked_files.make_folder(path.parent, durable=self.durable)
        slot = FileSlot(path, client_key(context), fid, self.durable)
        with suppress(WireError, OSError):
            head, _ = slot.read(with_body=False)
            return head.memory
        return None

    @contextmanager
    def open(
        self, context: Context, fid: bytes, part: Kept = "memory"
    ) -> Iterator[Slot]:
        """Open a memory under the lock of its client."""
        path, lock = self.path(context, fid, part), None
        with self._usable(fid):
            lock = self._lock(path.parent)
        try:
            slot: FileSlot | ReferenceSlot
            slot = FileSlot(path, client_key(context), fid, self.durable)
            if part == "reference":
                slot = ReferenceSlot(
                    slot, fid, durable=self.durable, patience=self.patience
                )
            if lock is not None:
                with suppress(OSError):
                    remove_unfinished(path.parent)
                    if not path.exists():
                        remove_old(path)
            slot.load()
            yield slot
        finally:
            if lock is not None:
                locked_files.release(lock)

    def _usable(self, fid: bytes) -> AbstractContextManager[None]:
        """Refuse an unusable folder, unless this training already has files there."""
        files = f"*{FOLDER}/{fid.hex()}*{MEMORY}"
        return locked_files.usable(self.folder, lambda: any(self.folder.glob(files)))

    def _lock(self, folder: Path) -> int:
        while True:
            locked_files.make_folder(folder, durable=self.durable)
            # A process that cleans can take the folder away before it is locked.
            with suppress(FileNotFoundError):
                return locked_files.acquire(folder / LOCK, self.patience)


def _state_folder() -> Path:
    """Give the default folder of memories.

    Raises
    ------
    SettingError
        If the user has no home folder.
    """
    try:
        return user_state_folder() / "fl-lowrank"
    except RuntimeError as error:
        msg = (
            "memory: expected a home folder of the user who runs the node, found none; "
            f"name a folder: --node-config '{NODE_KEY}=\"/a/folder\"' or {VARIABLE}"
        )
        raise SettingError(msg) from error


def _folder_name(key: str) -> str:
    """Give a folder name that any file system accepts, a different one for each key."""
    if _PLAIN.fullmatch(key):
        return key
    return f"={hashlib.sha256(key.encode(errors='surrogatepass')).hexdigest()}"
