"""Consistency of feedback state that clients store in files.

Processes are killed while they save, and files are deleted, truncated and corrupted.
The network faults are those of ``test_random_faults.py``, except for crashes that lose
the Context, which do not affect files.
"""

from __future__ import annotations

import random
from collections import Counter
from pathlib import Path

import pytest
from flwr.app import Context, Message

from fl_lowrank.clients import FileHome
from fl_lowrank.clients.storage import client_key, default, locked_files
from fl_lowrank.clients.storage.default import VARIABLE
from fl_lowrank.clients.storage.file_slot import FileSlot
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.tools.testing import EventKind, LoopbackGrid
from tests.strategies.feedback_consistency.clients import Clients
from tests.strategies.feedback_consistency.training import (
    Conditions,
    Run,
    make_oracle,
    network_faults,
    train,
)

LOSSES = ("deleted", "cut", "flipped", "emptied")


class KilledError(Exception):
    """Simulates a killed client process, for which Flower reports an error."""


class FileStateClients(Clients):
    """Clients whose storage folder is set by the environment variable."""

    def __init__(self, conditions: Conditions, home: FileHome) -> None:
        super().__init__(
            conditions.seed, vary=conditions.vary, damage=conditions.damage
        )
        self.home = home
        self.fault_counts: Counter[str] = Counter()

    def __call__(self, message: Message, context: Context) -> Message:
        assert not context.state
        assert self.grid is not None
        if self.grid.events[-1].kind is EventKind.MEMORY_LOST:
            for path in self.files(context):
                self.lose(path, trains=message.metadata.message_type == "train")
        reply = super().__call__(message, context)
        assert not context.state
        return reply

    def files(self, context: Context) -> list[Path]:
        return list(self.home.path(context, bytes(16)).parent.glob("*.full"))

    def lose(self, path: Path, *, trains: bool) -> None:
        what = self.rng.choice(LOSSES)
        self.fault_counts[what] += 1
        data = bytearray(path.read_bytes())
        if what == "deleted":
            path.unlink()
            return
        if what == "cut":
            del data[self.rng.randrange(len(data)) :]
        elif what == "flipped":
            # The oracle expects a loss at once; an evaluation reads only the header.
            place = self.rng.randrange(len(data)) % (len(data) if trains else 64)
            data[place] ^= 1 << self.rng.randrange(8)
        else:
            data.clear()
        path.write_bytes(data)

    def load(self, context: Context) -> ClientState | None:
        """Load a client's state from its folder, which holds a single run."""
        files = self.files(context)
        if not files:
            return None
        (path,) = files
        run_id = bytes.fromhex(path.stem)
        slot = FileSlot(path, client_key(context), run_id, durable=False)
        slot.load()
        return slot.memory


def in_fault_free_rounds(run: Run) -> bool:
    """Return whether the final, fault-free rounds have begun."""
    return len(run.models) > run.conditions.num_rounds - run.conditions.num_quiet


@pytest.mark.slow
@pytest.mark.parametrize(("feedback", "seed"), [("ef", 0), ("ef21", 1)])
def test_states_in_files_agree_under_network_faults(
    feedback: str, seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    faults = network_faults(
        seed, crash_before_save=0.0, crash_after_reply=0.0, lose_memory=0.04
    )
    conditions = Conditions(
        feedback, faults=faults, num_rounds=25, damage=0.03, refuse_every=9, seed=seed
    )
    clients = FileStateClients(conditions, FileHome(tmp_path))
    grid = LoopbackGrid(clients, conditions.num_nodes, faults=faults, seed=seed)
    clients.grid = grid
    run = Run(conditions, grid, clients, make_oracle(conditions, grid))
    rng = random.Random(f"kills {seed}")
    replace = locked_files.Path.replace

    def replace_or_kill(self: Path, target: Path) -> Path:
        if rng.random() < 0.05 and not in_fault_free_rounds(run):
            clients.fault_counts["killed"] += 1
            raise KilledError
        return replace(self, target)

    monkeypatch.setattr(locked_files.Path, "replace", replace_or_kill)
    monkeypatch.setattr(default, "load_from_context", clients.load)
    monkeypatch.setenv(VARIABLE, str(tmp_path))
    train(conditions, run=run)
    print(len(grid.events), dict(clients.fault_counts), dict(run.oracle.events))
    assert len(list(tmp_path.glob("*.memory/*.full"))) == conditions.num_nodes
    assert set(clients.fault_counts) == {*LOSSES, "killed"}
    assert run.oracle.events["applied"] > 40
    lost = ["gave up, lost", "gave up, not delivered"]
    causes = lost if feedback == "ef" else ["reset"]
    for event in ["refused", *causes]:
        assert run.oracle.events[event] > 0, event
