"""Stores the server's copy of each client's state, in one file per applied update.

The file is written under the update's ID before the update is applied, and the previous
file is removed afterwards. A checkpoint therefore always finds the files that it refers
to. Only the files of participating clients are touched.

If the disk is full, a client's vectors are lost. The server notices at the next read,
resets the state of all clients, and continues the run.

A run that has neither a checkpoint nor a folder uses `TemporaryVectors` instead.
"""

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from logging import WARNING
from pathlib import Path

from torch import Tensor

from ..errors import ProtocolError, SettingError, WireError, log
from ..flower.serialization import pack, unpack
from ..runtime.blocks import Block, write_block
from ..runtime.files import (
    describe_write_error,
    is_out_of_space,
    remove_leftovers,
    write_atomically,
)

_LOST = "the server's copy of the state of %s is lost (%s)"


class VectorFiles:
    """The files with the clients' vectors of one run.

    Parameters
    ----------
    folder : Path
        A folder that only this server uses; created if necessary.
    run_id : bytes
        ID of the run.

    Raises
    ------
    SettingError
        If the folder cannot be created, for any reason other than a full disk.
    """

    def __init__(self, folder: Path, run_id: bytes) -> None:
        self.folder = folder / run_id.hex()
        self._in_checkpoint: set[Path] = set()
        self._has_warned = False
        try:
            for path in folder, self.folder:
                path.mkdir(parents=True, exist_ok=True, mode=0o700)
        except OSError as error:
            if not is_out_of_space(error):
                msg = (
                    "Compressed: expected a writable folder for the clients' state at "
                    f"{folder}, found: {error}; choose another with memory_dir="
                )
                raise SettingError(msg) from error
        for earlier_run in folder.glob("[0-9a-f]" * len(self.folder.name)):
            remove_leftovers(earlier_run)

    def write(self, client: str, turn: int, vectors: Mapping[str, Tensor]) -> None:
        """Write a client's vectors after an update; log the first failure."""
        path, parts = self._path(client, turn), pack(dict(vectors))
        try:
            write_atomically(path, parts)
        except OSError as error:
            if not self._has_warned:
                text = (
                    "Compressed: cannot write the server's copy of the state of %s, "
                    "%s; that state is lost, and the run continues. Make room, or "
                    "name another folder with memory_dir="
                )
                log(WARNING, text, client, describe_write_error(path, parts, error))
            self._has_warned = True

    def read(self, client: str, turn: int) -> dict[str, Tensor]:
        """Read a client's vectors after an update.

        Raises
        ------
        ProtocolError
            If the file is missing or corrupted.
        """
        try:
            vectors: dict[str, Tensor] = unpack(self._path(client, turn).read_bytes())
        except (OSError, WireError) as error:
            raise ProtocolError(_LOST % (client, error)) from error
        return vectors

    def has(self, client: str, turn: int) -> bool:
        """Return whether the file of a client's update exists."""
        return self._path(client, turn).exists()

    def protect_checkpoint_files(self, turns: Mapping[str, int]) -> None:
        """Protect the files of the newest checkpoint until the next one is written."""
        self._in_checkpoint = self._paths(turns)

    def keep_only(self, turns: Mapping[str, int]) -> None:
        """Remove all files except those of these updates and of the checkpoint."""
        kept = self._paths(turns) | self._in_checkpoint
        with suppress(OSError):  # a leftover file only takes disk space
            for path in self.folder.iterdir():
                if path not in kept:
                    path.unlink()

    def _paths(self, turns: Mapping[str, int]) -> set[Path]:
        return {self._path(client, turn) for client, turn in turns.items()}

    def _path(self, client: str, turn: int) -> Path:
        # The client chooses its key, so the key is not safe as a file name.
        name = hashlib.sha256(client.encode()).hexdigest()[:32]
        return self.folder / f"{name}-{turn:016x}"


class TemporaryVectors:
    """The clients' vectors in the process's temporary file; see `VectorFiles`.

    The vectors disappear with this object or its process, and a copy or a pickle of the
    object contains them. Vectors that do not fit on the disk stay in RAM.
    """

    def __init__(self) -> None:
        self._packed: dict[tuple[str, int], Block | bytes] = {}

    def write(self, client: str, turn: int, vectors: Mapping[str, Tensor]) -> None:
        """Write a client's vectors after an update."""
        data = b"".join(pack(dict(vectors)))
        self._packed[client, turn] = write_block(memoryview(data)) or data

    def read(self, client: str, turn: int) -> dict[str, Tensor]:
        """Read a client's vectors; raise `ProtocolError` if they are lost."""
        try:
            vectors: dict[str, Tensor] = unpack(bytes(self._packed[client, turn]))
        except (KeyError, OSError, WireError) as error:
            raise ProtocolError(_LOST % (client, error)) from error
        return vectors

    def has(self, client: str, turn: int) -> bool:
        """Return whether the vectors of a client's update exist."""
        return (client, turn) in self._packed

    def protect_checkpoint_files(self, turns: Mapping[str, int]) -> None:
        """Do nothing, because no checkpoint refers to these vectors."""

    def keep_only(self, turns: Mapping[str, int]) -> None:
        """Remove all vectors except those of these updates."""
        self._packed = {k: v for k, v in self._packed.items() if k in turns.items()}
