"""`simulate` makes room for the references of all clients, and says what it needs."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from fl_lowrank.downlink.store import MAX_BYTES_VARIABLE
from simulations.experiments import EXPERIMENTS
from simulations.report.notes import notes
from simulations.report.summary import read_summaries
from simulations.runner.disk_space import make_room_for_references

MODEL_BYTES = 45_000_000
SAMPLED = (
    "--engine loopback --model mlp --train-samples 120 --local-steps 1 --name a "
    "--num-clients 6 --fraction-train 0.5 --fraction-evaluate 0 --num-rounds 5"
)


def make_room(monkeypatch, free, num_parallel=1, **overrides):
    """Return the limit that the runs get, and the announced lines."""
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=free))
    runs, lines = EXPERIMENTS["cifar-resnet"].runs(overrides, None), []
    with make_room_for_references(
        runs, MODEL_BYTES, Path(), num_parallel, lines.append
    ):
        return os.environ.get(MAX_BYTES_VARIABLE), lines


@pytest.mark.parametrize(
    ("free", "num_parallel", "limit"),
    [
        (1e11, 1, str(111 * MODEL_BYTES)),
        (18e9, 1, "4500000000"),
        (36e9, 2, "4500000000"),
        (1e9, 1, None),
    ],
)
def test_the_limit_rises_within_the_free_space(free, num_parallel, limit, monkeypatch):
    assert make_room(monkeypatch, free, num_parallel)[0] == limit
    assert MAX_BYTES_VARIABLE not in os.environ


def test_the_users_limit_stays_and_is_announced(monkeypatch):
    monkeypatch.setenv(MAX_BYTES_VARIABLE, "500000000")
    limit, (line,) = make_room(monkeypatch, 1e11)
    assert limit == "500000000"
    assert "23.0 GB of disk space: 22.5 GB for the clients' state, and 500 MB" in line


def test_clients_that_all_train_need_no_more_room(monkeypatch):
    assert make_room(monkeypatch, 1e11, **{"fraction-train": 1.0})[0] is None


def test_the_report_says_what_a_deployment_needs(simulate, monkeypatch):
    for module in "downlink.store", "simulations.server.annealed":
        monkeypatch.setattr(f"fl_lowrank.{module}.DEFAULT_MAX_BYTES", 100_000)
    assert "disk space" not in simulate(SAMPLED)
    (note,) = (x for x in notes(read_summaries(Path("runs/a"))) if "references" in x)
    size = note.partition(f"{MAX_BYTES_VARIABLE}=")[2].split()[0]

    def read_notes(name, limit):
        monkeypatch.setenv(MAX_BYTES_VARIABLE, limit)
        simulate(SAMPLED.replace("--name a", f"--name {name}"))
        return " ".join(notes(read_summaries(Path("runs", name))))

    assert "had no room" not in read_notes("enough", size)
    assert "had no room for" in read_notes("small", "100000")
