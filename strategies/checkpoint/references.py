"""Saves the downlink's state. A folder beside the checkpoint holds its references.

Files are named by a hash of their content, so only new ones are written. A file that is
missing or damaged costs its clients a first message.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import astuple
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from fl_lowrank.compat.downlink import restore_link, restore_shared_reference
from fl_lowrank.downlink.delivery import Delivery
from fl_lowrank.downlink.initial import InitialModel
from fl_lowrank.downlink.routes import ClientRecord
from fl_lowrank.downlink.server import Activity, Downlink
from fl_lowrank.downlink.store import NO_HISTORY, History, Reference
from fl_lowrank.errors import WireError
from fl_lowrank.flower.serialization import Packed, unpack_file
from fl_lowrank.plan.downlink import DownlinkPlanner
from fl_lowrank.plan.facts import IMPLIED_PATTERNS
from fl_lowrank.runtime.files import remove_leftovers, write_atomically

_HASH_PATTERN = "[0-9a-f]" * 64


class ReferenceFolder:
    """The folder ``<checkpoint>.references``."""

    def __init__(self, checkpoint: Path) -> None:
        self.path = checkpoint.parent / f"{checkpoint.name}.references"
        self._written = set[str]()
        self._used = dict[str, Callable[[], Any]]()  # returns the content of each file
        self._names = dict[tuple[int, str], str]()  # of links and histories, by ID

    def save(self, downlink: Downlink) -> dict[str, Any]:
        """Return the state for the checkpoint, which `write_files` completes."""
        self._used = {}
        constants = dict[tuple[tuple[str, int], ...], int]()  # most clients share them
        clients = {}
        for client, record in downlink.clients.items():
            pairs = tuple(sorted(record.constant.items()))
            index = constants.setdefault(pairs, len(constants))
            clients[client] = vars(record) | {"constant": index, "is_awaited": False}
        return {
            "exact": list(downlink.exact),
            "references": [
                self._save_reference(downlink, r)
                for r in downlink.store.references.values()
            ],
            "last_id": downlink.store.last_id,
            "clients": clients,
            "constants": list(constants),
            "activity": vars(downlink.activity),
            "deliveries": {
                key: vars(d) | {"plans": {}, "encodings": {}}
                for key, d in downlink.deliveries.items()
            },
            "shares": downlink.slopes,
            "initial": astuple(downlink.initial),
            **downlink.planner.state_dict(),
        }

    def _save_reference(
        self, downlink: Downlink, reference: Reference
    ) -> dict[str, Any]:
        files = {"link": "", "arrays": "", "history": ""}
        if link := reference.link:
            files["link"] = self._name_file(
                (reference.id, "link"),
                lambda: [link.before, np.frombuffer(link.data, np.uint8)],
            )
        if reference.arrays:
            for name in reference.arrays.values():
                self._used[name] = partial(downlink.store.arrays.get, name)
            for part in "arrays", "history":
                read = partial(getattr, reference, part)
                files[part] = self._name_file((reference.id, part), read)
        return vars(reference) | files

    def _name_file(self, key: tuple[int, str], read: Callable[[], Any]) -> str:
        """Return the name of the file for a value that never changes."""
        if key not in self._names:
            self._names[key] = hashlib.sha256(b"".join(Packed(read()))).hexdigest()
        self._used[self._names[key]] = read
        return self._names[key]

    def write_files(self, write_checkpoint: Callable[[], bool]) -> bool:
        """Write the files of the last state, then the checkpoint; return if it was.

        Old files are removed last, so that a crash leaves a complete checkpoint. On a
        full disk, the new files make way for the checkpoint.
        """
        used = self._used
        self._used = {}
        self._names = {key: name for key, name in self._names.items() if name in used}
        earlier = {path.name for path in self.path.glob(_HASH_PATTERN)}
        self._written &= earlier
        remove_leftovers(self.path)
        with suppress(OSError):
            for name in used.keys() - self._written:
                self.path.mkdir(0o700, parents=True, exist_ok=True)
                write_atomically(self.path / name, Packed(used[name]()), durable=False)
                self._written.add(name)
        is_written = write_checkpoint()
        if not is_written and (new := used.keys() - earlier):
            self._remove(new)
            is_written = write_checkpoint()
        if is_written:
            self._remove(earlier - used.keys())
        return is_written

    def _remove(self, names: Iterable[str]) -> None:
        for name in names:
            with suppress(OSError):
                (self.path / name).unlink()

    def load(self, downlink: Downlink, plain: Mapping[str, Any]) -> None:
        """Restore the state that `save` returned, unless ``exact`` has changed."""
        if ({*plain["exact"]} ^ {*downlink.exact}).difference(IMPLIED_PATTERNS):
            return
        downlink.planner = DownlinkPlanner.from_state_dict(plain)
        downlink.initial = InitialModel(*plain["initial"])
        downlink.slopes = plain["shares"]
        if "references" not in plain:
            restore_shared_reference(downlink, plain)
            return
        downlink.activity = Activity(**plain["activity"])
        constants = [*map(dict, plain["constants"])]
        for client, record in plain["clients"].items():
            constant = constants[record["constant"]]
            downlink.clients[client] = ClientRecord(**record | {"constant": constant})
        downlink.deliveries = {k: Delivery(**d) for k, d in plain["deliveries"].items()}
        downlink.store.last_id = plain["last_id"]
        for stored in plain["references"]:
            with suppress(OSError, WireError):
                downlink.store.references[stored["id"]] = self._load_reference(
                    downlink, stored
                )

    def _load_reference(self, downlink: Downlink, stored: dict[str, Any]) -> Reference:
        reference = Reference(
            **stored | {"link": None, "arrays": {}, "history": NO_HISTORY}
        )
        if stored["link"]:
            before, data = self._read(stored["link"])
            reference.link = restore_link(before, data.tobytes())
        if stored["arrays"]:
            names = self._read(stored["arrays"]).items()
            reference.history = History(*self._read(stored["history"]))
            reference.arrays = downlink.store.write(
                {n: self._read(k) for n, k in names}
            )
        return reference

    def _read(self, name: str) -> Any:
        with (self.path / Path(name).name).open("rb") as file:
            return unpack_file(file)
