"""The clients' shared vectors on the server's disk, one file for each applied turn.

A turn's file is written before the turn is applied, under the turn's id; the file of
the turn before is removed afterwards. So a checkpoint always finds the files that it
names. Only files of clients in the round are touched.

On a full disk a client's vectors are lost. The memories notice that when they next read
the vectors; then all are reset, and the training goes on.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from logging import WARNING
from pathlib import Path

from torch import Tensor

from ..errors import ProtocolError, SettingError, WireError, log
from ..files import is_full, refused, write_atomically
from ..flower.serialization import pack, unpack


class VectorFiles:
    """Vectors of one training's clients.

    Parameters
    ----------
    folder : Path
        Folder of this server alone; made if need be.
    fid : bytes
        Id of the training.

    Raises
    ------
    SettingError
        If the folder cannot be made, for another reason than a full disk.
    """

    def __init__(self, folder: Path, fid: bytes) -> None:
        self.folder = folder / fid.hex()
        self._in_checkpoint: set[Path] = set()
        self._told = False
        try:
            self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        except OSError as error:
            if not is_full(error):
                msg = (
                    "Compressed: expected a writable folder for the clients' state at "
                    f"{folder}, found: {error}; choose another with memory_dir="
                )
                raise SettingError(msg) from error

    def write(self, client: str, turn: int, vectors: Mapping[str, Tensor]) -> None:
        """Write a client's vectors as they are after a turn, if there is room."""
        path, parts = self._path(client, turn), pack(dict(vectors))
        try:
            write_atomically(path, parts)
        except OSError as error:
            if not self._told:
                text = (
                    "Compressed: cannot write the server's copy of the state of %s, "
                    "%s; that state is lost, and the run continues. Make room, or "
                    "choose another folder with memory_dir="
                )
                log(WARNING, text, client, refused(path, parts, error))
            self._told = True

    def read(self, client: str, turn: int) -> dict[str, Tensor]:
        """Give a client's vectors after a turn.

        Raises
        ------
        ProtocolError
            If their file is gone or damaged.
        """
        try:
            vectors: dict[str, Tensor] = unpack(self._path(client, turn).read_bytes())
        except (OSError, WireError) as error:
            msg = f"the server's copy of the state of {client} is lost ({error})"
            raise ProtocolError(msg) from error
        return vectors

    def has(self, client: str, turn: int) -> bool:
        """Whether there is a file of a client's turn."""
        return self._path(client, turn).exists()

    def note_checkpoint(self, turns: Mapping[str, int]) -> None:
        """Keep the files that the newest checkpoint names, until the next one."""
        self._in_checkpoint = self._paths(turns)

    def keep_only(self, turns: Mapping[str, int]) -> None:
        """Remove all files except those of these turns, and of the checkpoint."""
        kept = self._paths(turns) | self._in_checkpoint
        with suppress(OSError):  # a file that stays only takes room
            for path in self.folder.iterdir():
                if path not in kept:
                    path.unlink()

    def _paths(self, turns: Mapping[str, int]) -> set[Path]:
        return {self._path(client, turn) for client, turn in turns.items()}

    def _path(self, client: str, turn: int) -> Path:
        # A client chooses its key, which may hold anything.
        name = hashlib.sha256(client.encode()).hexdigest()[:32]
        return self.folder / f"{name}-{turn:016x}"
