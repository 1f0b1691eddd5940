"""The last release's names and files still work. No test here needs git's history."""

import json
import logging
import runpy
import shutil
import tarfile
import tomllib

import numpy as np
import pytest
from flwr.app import Context, RecordDict

from fl_lowrank.tools.testing import LoopbackGrid
from tests.releases import names, store
from tests.releases.app import NUM_CLIENTS, distance

#: The changes since the stored release that the changelog announces.
ANNOUNCED: set[str] = set()


def list_changes(released):
    for name, old in released.items():
        try:
            new = names.find_signature(name)
        except AttributeError, ImportError:
            yield f"{name} is gone"
        else:
            yield from (f"{name}: {x}" for x in names.list_breaking_changes(old, new))


def test_the_released_names_accept_the_same_calls():
    released = json.loads(store.NAMES.read_text("utf-8"))
    assert "uplink='auto'" in released["fl_lowrank.strategies:Compressed"]
    assert set(list_changes(released)) == ANNOUNCED


@pytest.mark.parametrize(
    "name",
    ["fl_lowrank.removed:x", "fl_lowrank:removed", "fl_lowrank:ModelCodec.removed"],
)
def test_a_removed_name_is_found(name):
    assert list(list_changes({name: None})) == [f"{name} is gone"]


@pytest.mark.parametrize(
    ("today", "changes"),
    [
        (lambda a, b=1, *, c=2: 0, []),
        (lambda a=0, b=1, c=2, *more, d=3, **options: 0, []),
        (lambda a, b=1: 0, ["c is gone"]),
        (lambda a, b, *, c=2: 0, ["b is now required"]),
        (lambda a, b=5, *, c=2: 0, ["the default of b was 1, and is 5"]),
        (lambda a, b=1, *, c=2, d: 0, ["d is new and required"]),
        (lambda a, *, b=1, c=2: 0, ["b has lost its position"]),
        (lambda a, d=0, b=1, *, c=2: 0, ["b has lost its position"]),
        (lambda a, /, b=1, *, c=2: 0, ["a can no longer be passed by keyword"]),
        (5, ["can no longer be called"]),
    ],
)
def test_only_changes_that_break_a_call_are_found(today, changes):
    old, new = map(names.describe_signature, (lambda a, b=1, *, c=2: 0, today))
    assert list(names.list_breaking_changes(old, new)) == changes


def unpack(run, folder):
    """Return the folder of a stored run, and the release's own final model."""
    with tarfile.open(store.ARCHIVE) as tar:
        tar.extractall(folder)
    with np.load(folder / run / store.FINAL_MODEL) as expected:
        return folder / run, dict(expected)


@pytest.mark.parametrize("run", store.RUNS)
def test_a_run_of_the_release_resumes_with_its_clients_state(run, tmp_path, caplog):
    folder, expected = unpack(run, tmp_path)
    caplog.set_level(logging.INFO, "flwr")
    model, ledger = store.train(folder, run, store.NUM_ROUNDS)
    assert "[ROUND 3/4]" in caplog.text
    assert "[ROUND 2/4]" not in caplog.text
    # Lost residuals or references would cause a warning.
    assert not [x.message for x in caplog.records if x.levelno >= logging.WARNING]
    replies = [row["num_replies"] for row in ledger.rounds()]
    assert replies == [NUM_CLIENTS] * store.NUM_ROUNDS
    assert distance(model, expected) < 0.1 * distance(expected, store.draw_model(0))


def test_without_its_clients_state_the_run_warns_and_ends_elsewhere(tmp_path, caplog):
    (whole, expected), (partial, _) = (unpack("topk", tmp_path / x) for x in "ab")
    shutil.rmtree(partial / "state")
    with_state, without_state = (
        distance(store.train(folder, "topk", store.NUM_ROUNDS)[0], expected)
        for folder in (whole, partial)
    )
    assert with_state < 0.5 * without_state
    assert any(record.levelno == logging.WARNING for record in caplog.records)


def test_an_app_that_the_release_has_written_trains(tmp_path):
    unpack("defaults", tmp_path)
    folder = tmp_path / store.APP
    project = tomllib.loads((folder / "pyproject.toml").read_text("utf-8"))
    config = project["tool"]["flwr"]["app"]["config"] | {"out": str(tmp_path)}
    server, client = (
        runpy.run_path(str(folder / f"simulation_{side}.py"))["app"]
        for side in ("server", "client")
    )
    grid = LoopbackGrid(client, 2, run_config=config)
    server(grid, Context(1, 0, {}, RecordDict(), config))
    lines = (tmp_path / "rounds.jsonl").read_text("utf-8").splitlines()
    first, _, last = map(json.loads, lines)
    assert last["num_replies"] == 2
    assert last["loss"] < first["loss"]


def test_the_stored_files_are_small():
    assert sum(path.stat().st_size for path in store.STORED.iterdir()) < 500_000
