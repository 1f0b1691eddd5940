"""The pilot: a few rounds of a task, on whose updates the sizes are fitted."""

import shutil
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import torch
from flwr.app import Context, Message

from fl_lowrank.feedback import Plain
from fl_lowrank.flower.internals import ClientAppCallable
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.tools.fitting.fit import select_compressed
from fl_lowrank.tools.fitting.replay import Replay, Update

from ..config import NO_LIMIT, Settings
from ..experiments import Run
from ..messages.connecting import PartitionInfo
from ..storage.results import RunFolder, compute_message_bytes
from .applying import apply_plan
from .in_process import run_in_parallel, run_in_process
from .planning import Action, PlannedRun
from .resuming import RequestedRun

_NUM_ROUNDS = 6
#: The number of clients whose updates are recorded.
_NUM_CLIENTS = 4
#: It hardly changes training, and its size hardly depends on the values.
_UPLINK = "f16()"


@dataclass(frozen=True)
class Pilot:
    """What a pilot has recorded.

    Attributes
    ----------
    updates : Sequence of Sequence of Update
        The consecutive updates of a few clients.
    overhead : float
        The bytes of a message that do not depend on the compressor.
    participation : float
        The share of the rounds in which a client sends a message.
    """

    updates: Sequence[Sequence[Update]]
    overhead: float
    participation: float


def plan_pilot(run: Run) -> Run:
    """Return the pilot of a run; rows that differ only in compression share it."""
    settings = replace(
        run.settings,
        uplink=_UPLINK,
        downlink="identity()",
        feedback="plain",
        preset=Settings.preset,
        memory=Settings.memory,
        upload_limit=NO_LIMIT,
        download_limit=NO_LIMIT,
        num_rounds=min(max(run.settings.num_rounds, 2), _NUM_ROUNDS),
        evaluate_every=_NUM_ROUNDS,
        device="cpu" if run.settings.device == "cpu" else "auto",
        out="",
        checkpoint="",
        evict="",
    )
    return Run("pilot", "pilot", run.num_clients, settings)


def run_pilot(run: Run, storage: Path) -> Pilot:
    """Train over the loopback grid, and keep the updates in the folder `storage`."""
    # If the run fails, the folder remains, since the error names its log.
    root = Path(tempfile.mkdtemp(prefix="flr-pilot-"))
    run = replace(run, settings=replace(run.settings, out=str(root)))
    plan = [PlannedRun(RequestedRun(root, {}, {}), Action.START)]
    with apply_plan(plan, [run], root, print) as queue:
        execute = partial(run_in_process, mods=[_UpdateRecorder(storage)])
        run_in_parallel(queue, {root: lambda _: None}, [None], execute)
    rounds = RunFolder(root).read_rounds()
    shutil.rmtree(root)
    updates = [
        [torch.load(path, mmap=True) for path in sorted(client.iterdir())]
        for client in sorted(storage.iterdir())
    ]
    replay = Replay(select_compressed(updates)[0], Plain(), num_rounds=1)
    overhead = compute_message_bytes([rounds]) - replay.measure(
        parse_scheduled(_UPLINK)
    )
    num_replies = sum(entry["num_replies"] for entry in rounds)
    participation = num_replies / (run.num_clients * run.settings.num_rounds)
    return Pilot(updates, max(overhead, 0.0), participation)


@dataclass
class _UpdateRecorder:
    """A mod that saves the updates of the first clients that train."""

    storage: Path
    _counts: dict[int, int] = field(default_factory=dict)

    def __call__(
        self, message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        if not message.metadata.message_type.startswith("train"):
            return call_next(message, context)
        client = PartitionInfo.of(context).partition
        if client not in self._counts and len(self._counts) == _NUM_CLIENTS:
            return call_next(message, context)
        before = message.content.array_records["arrays"].to_torch_state_dict()
        reply = call_next(message, context)
        after = reply.content.array_records["arrays"].to_torch_state_dict()
        update = {
            name: x - before[name] if x.is_floating_point() else x
            for name, x in after.items()
        }
        self._counts[client] = self._counts.get(client, 0) + 1
        folder = self.storage / str(client)
        folder.mkdir(exist_ok=True)
        torch.save(update, folder / f"{self._counts[client]:06}.pt")
        return reply
