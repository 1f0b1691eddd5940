"""Each reference model is stored once, for as long as a client uses it."""

import os
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from fl_lowrank.clients import FileHome
from fl_lowrank.clients.storage import reference
from fl_lowrank.clients.storage.file_slot import FileSlot
from fl_lowrank.feedback_state.client import REFERENCE, ClientState
from tests.support.client_states import context

FID = bytes(range(16))
NUM_ENTRIES = 100_000


def model(number: int) -> ClientState:
    """Return a reference state with newly allocated tensors, as each client has."""
    tensors = {"w": torch.full((NUM_ENTRIES,), float(number))}
    exact = {"exact/steps": torch.tensor(number)}
    return ClientState(FID, REFERENCE, base=number, tensors=tensors, state=exact)


def save_reference(home: FileHome, client: int, number: int) -> None:
    with home.open(context(client), FID, "reference") as slot:
        slot.save(model(number))


def load_reference(home: FileHome, client: int) -> ClientState | None:
    with home.open(context(client), FID, "reference") as slot:
        return slot.memory


def num_models(home: FileHome) -> float:
    """Return the total size of the files, in multiples of the model's size."""
    files = {p.stat().st_ino: p.stat().st_size for p in home.folder.rglob("*.full")}
    return sum(files.values()) / (4 * NUM_ENTRIES)


@pytest.fixture
def home(tmp_path: Path) -> FileHome:
    return FileHome(tmp_path, durable=False)


def test_clients_with_the_same_reference_share_one_file(home: FileHome) -> None:
    for client in range(30):
        save_reference(home, client, 1)
    assert num_models(home) < 1.1
    for client in range(30):
        save_reference(home, client, 2)
        assert num_models(home) < 2.1
    assert num_models(home) < 1.1  # the first model was removed
    found = load_reference(home, 7)
    assert found is not None
    assert torch.equal(found.tensors["w"], model(2).tensors["w"])
    assert found.state["exact/steps"] == 2
    assert replace(found, tensors={}, state={}) == ClientState(FID, REFERENCE, base=2)


def test_corrupted_shared_file_is_rewritten_once(home: FileHome) -> None:
    for client in range(3):
        save_reference(home, client, 1)
    (shared,) = (home.folder / reference.SHARED).glob("*.full")
    shared.write_bytes(shared.read_bytes()[:-9])
    for client in range(3):
        assert load_reference(home, client) is None
        with home.open(context(client), FID, "reference") as slot:
            slot.save(model(1))
        assert load_reference(home, client) is not None
    assert num_models(home) < 1.1


def test_without_links_each_client_has_a_copy(
    home: FileHome, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*paths: object) -> None:
        raise PermissionError(1, "no links here")

    monkeypatch.setattr(os, "link", refuse)
    for client in range(3):
        save_reference(home, client, 1)
        assert load_reference(home, client) is not None
    assert num_models(home) < 3.1


def test_references_of_earlier_releases_can_be_loaded(home: FileHome) -> None:
    """They store the model in the client's own file."""
    path = home.path(context(1), FID, "reference")
    path.parent.mkdir(parents=True)
    FileSlot(path, "partition-1", FID, durable=False, setting="").save(model(1))
    found = load_reference(home, 1)
    assert found is not None
    assert torch.equal(found.tensors["w"], model(1).tensors["w"])
