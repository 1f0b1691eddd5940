"""Checkpoints of decentralized training, which hold the relay's state in one file."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from flwr.app import ArrayRecord

from fl_lowrank.errors import SettingError
from fl_lowrank.research.consensus import Relay

from ..ledger import Ledger
from .files import CheckpointFile, read_progress
from .progress import TrainingProgress


def save_relay(
    who: str,
    file: CheckpointFile,
    relay: Relay,
    ledger: Ledger,
    progress: TrainingProgress,
    clock: Mapping[str, Any],
) -> None:
    """Write a checkpoint atomically; see `CheckpointFile.write`.

    Parameters
    ----------
    who : str
        Name of the strategy.
    file : CheckpointFile
        The run's checkpoint.
    relay, ledger, progress
        State of the run between two rounds.
    clock : Mapping[str, Any]
        State of the strategy's local-step schedule.
    """
    state = {
        "strategy": who,
        "form": _compatibility_key(relay),
        "room": relay.plain(),
        "ledger": ledger.plain(),
        "progress": progress.state_dict(),
        "clock": dict(clock),
    }
    file.write(relay.run_id, state)


def resume_relay(
    who: str, path: Path, state: dict[str, Any], relay: Relay, initial: ArrayRecord
) -> tuple[Ledger, TrainingProgress, Mapping[str, Any]]:
    """Restore the relay's state from the content of the checkpoint at a path.

    Returns
    -------
    tuple of Ledger, TrainingProgress and Mapping
        The other values that were passed to `save_relay`.

    Raises
    ------
    SettingError
        If the checkpoint belongs to a different model, graph or strategy.
    """
    progress = read_progress(who, path, state, initial)
    if state["strategy"] != who:
        msg = (
            f"{who}: {path} was written by {state['strategy']}; resume with that "
            "strategy"
        )
        raise SettingError(msg)
    if state["form"] != _compatibility_key(relay):
        msg = (
            f"{who}: {path} was written with another graph, another exact=, or with "
            "compression switched on or off; resume with the same settings"
        )
        raise SettingError(msg)
    relay.resume(state["room"])
    return Ledger.resumed(state["ledger"]), progress, state["clock"]


def _compatibility_key(relay: Relay) -> list[Any]:
    """Return the settings that the public copies and client states depend on."""
    topology = relay.flows.topology
    edges = [list(edge) for edge in topology.edges]
    return [topology.num_nodes, edges, list(relay.patterns), relay.flows.tracks]
