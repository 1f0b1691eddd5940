"""Runs a deployment whose processes are killed, and checks its rounds."""

import json
import shutil
import subprocess
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import psutil

from tests.deployment.node import TIMEOUT_SECONDS, wait_for
from tests.deployment.restarting import NUM_CLIENTS, NUM_ROUNDS

#: The first rounds after client 0 has lost its state, client 1 has restarted with its
#: state, and the server has resumed.
DELETED, RESTARTED, RESUMED = 3, 5, 6


def run_with_restarts(
    folder: Path,
    start_server: Callable[[], subprocess.Popen],
    state_folder: Path,
    restart_client: Callable[[], None],
) -> None:
    """Delete a state, restart a client, and kill the server before a checkpoint."""
    faults = {
        folder / f"pause-{DELETED - 1}": lambda pid: shutil.rmtree(state_folder),
        folder / f"pause-{RESTARTED - 1}": lambda pid: restart_client(),
        folder / f"pause-{RESUMED}": lambda pid: psutil.Process(pid).kill(),
    }
    for pause in faults:
        pause.touch()
    server = start_server()
    for pause, inject_fault in faults.items():
        inject_fault(wait_for_pause(server, pause))
        pause.unlink()
    server.kill()  # `flwr run` outlives its ServerApp
    server.wait()
    assert start_server().wait(TIMEOUT_SECONDS) == 0


def wait_for_pause(server: subprocess.Popen, pause: Path) -> int:
    """Return the process ID of the server once it has paused."""
    reached = pause.with_suffix(".reached")
    wait_for(lambda: reached.exists() or server.poll() is not None, pause.name)
    assert reached.exists(), f"the server has ended; see the logs in {pause.parent}"
    return int(reached.read_text())


def check_rounds(folder: Path) -> None:
    rows = json.loads((folder / "rounds.json").read_text())
    rounds = {row["round"]: row for row in rows if row["round"] > 0}
    # Clients receive a round's model when they evaluate it, in the round before.
    for before, row in pairwise(rounds.values()):
        row["bytes_down"] += before["bytes_down_evaluate"]
    line = "round {round}: {num_replies} replies, {bytes_down} B down, {bytes_up} B up"
    print("", *map(line.format_map, rounds.values()), sep="\n")
    assert [r["num_replies"] for r in rounds.values()] == [NUM_CLIENTS] * NUM_ROUNDS
    assert not any(row["dropped"] for row in rows)
    for client in range(NUM_CLIENTS):
        # The resumed server repeats the round in which it was killed.
        assert read_calls(folder / f"trained-{client}") == sorted([*rounds, RESUMED])
    usual = rounds[DELETED - 1]["bytes_down"]
    assert usual < rounds[DELETED - 1]["bytes_down_dense"] / 20  # of two messages
    # Deltas vary with the model's change, but stay far below one first message.
    limit = rounds[1]["bytes_down"] / NUM_CLIENTS / 2
    assert rounds[DELETED]["bytes_down"] > limit
    for round_ in DELETED + 1, RESTARTED, RESUMED + 1:
        assert rounds[round_]["bytes_down"] < limit, round_


def check_evaluations(folder: Path, first_round: int) -> None:
    """Check each client's calls, and the server's result from ``first_round`` on."""
    rounds = range(1, NUM_ROUNDS + 1)
    for client in range(NUM_CLIENTS):
        calls = read_calls(folder / f"evaluated-{client}")
        # The checkpoint lacks the evaluation of its last round.
        assert calls == sorted([*rounds, RESUMED - 1])
    losses = json.loads((folder / "losses.json").read_text())
    mean = (NUM_CLIENTS - 1) / 2
    assert losses == {str(round_): mean for round_ in rounds if round_ >= first_round}


def read_calls(path: Path) -> list[int]:
    return list(map(int, path.read_text().split()))
