"""The pilot: a few rounds of a run, on whose updates the sizes are fitted.

The clients' processes write the updates to a folder, from which they are mapped into
memory, so only the one that is being compressed needs RAM.
"""

import json
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import fmean

import torch
from flwr.app import Context

from fl_lowrank.clients import overrides
from fl_lowrank.errors import SettingError
from fl_lowrank.tools.fitting.replay import Update
from fl_lowrank.wire.requests import Reply, Request

NUM_ROUNDS = 6
#: It hardly changes training, and accepts every update.
UPLINK = "f16()"
#: The number of clients whose updates are recorded.
_NUM_CLIENTS = 4
_MESSAGES = "messages.jsonl"


@dataclass(frozen=True)
class Pilot:
    """What a pilot has recorded.

    Attributes
    ----------
    updates : Sequence of Sequence of Update
        The consecutive updates of a few clients.
    overhead : float
        The bytes of a message that do not depend on the compressor.
    feedback : str
        The error-feedback method that the server has requested.
    """

    updates: Sequence[Sequence[Update]]
    overhead: float
    feedback: str


@contextmanager
def open_storage() -> Iterator[Path]:
    """Yield a folder for the updates of pilots, and delete it afterwards."""
    with tempfile.TemporaryDirectory(prefix="flr-", ignore_cleanup_errors=True) as path:
        yield Path(path)


def record_updates(folder: Path) -> AbstractContextManager[None]:
    """Save what this process's clients compress, as long as the context lasts."""
    recorder = _UpdateRecorder(folder)
    return overrides.activate(replace(overrides.active, on_update=recorder))


def read_pilot(folder: Path, message_bytes: float) -> Pilot:
    """Read the files of `record_updates`, given the size of the run's mean message."""
    updates = [
        _fill_gaps([torch.load(path, mmap=True) for path in sorted(client.iterdir())])
        for client in _list_clients(folder)
    ]
    if not updates:
        raise SettingError(
            "--uplink-bytes: expected clients that compress updates, found none in the "
            "pilot run; sizes do not apply to secure aggregation, or to arrays that "
            "are sent exactly"
        )
    lines = (folder / _MESSAGES).read_text("utf-8").splitlines()
    sizes, methods = zip(*map(json.loads, lines), strict=True)
    return Pilot(updates, max(message_bytes - fmean(sizes), 0.0), methods[-1])


def _list_clients(folder: Path) -> list[Path]:
    return sorted(folder.glob("client-*"))


def _fill_gaps(updates: Sequence[Update]) -> list[Update]:
    """Give a client's updates the same arrays; one that a round has omitted is zero."""
    arrays = {name: x for update in updates for name, x in update.items()}
    return [
        {
            name: update[name]
            if name in update and update[name].shape == x.shape
            else x.new_zeros(()).expand(x.shape)
            for name, x in arrays.items()
        }
        for update in updates
    ]


@dataclass
class _UpdateRecorder:
    """Saves the size of each compressed update, and the first clients' updates.

    Several processes may share the folder, since their clients train in turn.
    """

    folder: Path
    _clients: dict[object, Path] = field(default_factory=dict)

    def __call__(
        self, context: Context, request: Request, update: Update, reply: Reply
    ) -> None:
        with (self.folder / _MESSAGES).open("a", encoding="utf-8") as file:
            print(json.dumps([len(reply.lossy), request.feedback]), file=file)
        if not update:
            return
        client = context.node_config.get("partition-id", context.node_id)
        if client not in self._clients:
            if (count := len(_list_clients(self.folder))) == _NUM_CLIENTS:
                return
            self._clients[client] = self.folder / f"client-{count}"
            self._clients[client].mkdir()
        own = self._clients[client]
        torch.save(dict(update), own / f"{len(list(own.iterdir())):06}.pt")
