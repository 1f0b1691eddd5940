"""On a Ray cluster, a client's state follows it from machine to machine."""

from pathlib import Path

import pytest
from flwr.app import Context

from fl_lowrank.clients import ContextHome, FileHome
from fl_lowrank.clients.storage import choose, default
from fl_lowrank.errors import SettingError
from tests.support.client_states import FID, FULL, context

LARGE = default.LARGE_BYTES + 1


@pytest.fixture(autouse=True)
def _on_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(default.VARIABLE, raising=False)
    monkeypatch.setattr(default, "is_on_cluster", lambda: True)


def saved_client(folder: Path | None) -> Context:
    """Return the Context of a client that has saved its state on one machine."""
    client = context(0)
    home = choose(FileHome(folder) if folder else "auto", client, FID, LARGE)
    with home.open(client, FID) as slot:
        slot.save(FULL)
    return client


def test_large_state_stays_in_the_context(tmp_path: Path) -> None:
    client = saved_client(None)
    for home in (choose(h, client, FID, LARGE) for h in ("auto", FileHome(tmp_path))):
        assert isinstance(home, ContextHome)
        assert home.peek(client, FID) is not None


def test_a_shared_folder_is_accepted(tmp_path: Path) -> None:
    client = saved_client(tmp_path)
    assert choose(FileHome(tmp_path), client, FID, LARGE).peek(client, FID) is not None


def test_a_folder_that_is_not_shared_is_an_error(tmp_path: Path) -> None:
    client = saved_client(tmp_path / "a")
    with pytest.raises(SettingError, match=r"found none in .*b on this machine"):
        choose(FileHome(tmp_path / "b"), client, FID, LARGE)
    with pytest.raises(SettingError, match=r"found no folder set.*all machines"):
        choose("auto", client, FID, LARGE)


def test_a_second_run_needs_a_folder() -> None:
    with pytest.raises(SettingError, match=r"another run; set FL_LOWRANK_MEMORY_DIR"):
        choose("auto", saved_client(None), b"another run's id", LARGE)
