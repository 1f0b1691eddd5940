"""The updates of a deployed run, read from the files that the run has left.

Generated federations check the values of the residuals in one process. Here processes
are killed, and update IDs show from which state each resumed.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from fl_lowrank.flower.serialization import unpack
from fl_lowrank.wire.requests import Reply, Request
from tests.deployment.federation import Federation


@dataclass(frozen=True)
class Update:
    """One local training job that a client has completed."""

    round: int
    request: Request
    reply: Reply


class RunRecords:
    """The checkpoint and the clients' records after a run.

    Attributes
    ----------
    state : dict
        The server's checkpoint.
    updates : dict
        The updates of each client key, in the order of their requests.
    applied : dict
        The updates of each client key that the server has acknowledged.
    """

    def __init__(self, federation: Federation) -> None:
        self.state: dict[str, Any] = unpack(federation.checkpoint.read_bytes())
        members = self.state["book"]["members"]
        self.updates = {
            n.key: _read_updates(n.records_folder) for n in federation.nodes
        }
        self.applied = dict[str, list[Update]]()
        for key, updates in self.updates.items():
            acknowledged = {u.request.applied for u in updates} | {members[key][0]}
            self.applied[key] = [
                u for u in updates if u.reply.update_id in acknowledged
            ]


def _read_updates(folder: Path) -> list[Update]:
    updates = []
    for path in sorted(folder.glob("*.npz")):
        with np.load(path) as record:
            request = Request.unpack(record["request"].tobytes())
            reply = Reply.unpack(record["reply"].tobytes())
            updates.append(Update(int(record["round"]), request, reply))
    return updates
