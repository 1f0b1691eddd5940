"""The default storage backend of a client, which the server cannot influence."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest
from flwr.app import Context, RecordDict

from fl_lowrank.clients import CompressionMod, ContextHome, FileHome
from fl_lowrank.clients.storage import choose, default
from fl_lowrank.clients.storage.simulation_folder import Scratch
from fl_lowrank.errors import SettingError
from tests.support.client_states import FID, FULL, context, save
from tests.support.mod_requests import Client, message, request

SMALL, LARGE = 1_000_000, 1_000_001


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Unset all variables that select a folder, and use a temporary home folder."""
    for name in (default.VARIABLE, "XDG_STATE_HOME", "LOCALAPPDATA"):
        monkeypatch.delenv(name, raising=False)
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path / "user"))
    monkeypatch.setattr(default, "SCRATCH", Scratch(tmp_path / "scratch"))


def deploy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["/usr/bin/flwr-clientapp", "--insecure"])


def folder_of(home: object) -> Path:
    assert isinstance(home, FileHome)
    return home.folder


def with_config(**config: str) -> Context:
    named = {key.replace("_", "-"): value for key, value in config.items()}
    return Context(1, 7, {"partition-id": 0, **named}, RecordDict(), {})


def test_simulations_keep_small_state_in_the_context(tmp_path: Path) -> None:
    assert isinstance(choose("auto", context(0), FID, SMALL), ContextHome)
    assert not (tmp_path / "scratch").exists()


def test_interleaved_runs_in_one_context_keep_their_state() -> None:
    here, elsewhere = context(0), context(0)
    memories = [replace(FULL, run_id=bytes([i]) * 16, base=i) for i in range(9)]
    for base in (0, 100):
        for memory in memories:
            home = choose("auto", here, memory.run_id, SMALL)
            with home.open(here, memory.run_id) as slot:
                assert (slot.memory is None) == (base == 0)
                slot.save(replace(slot.memory or memory, base=base + memory.base))
    for memory in memories:
        with choose("auto", here, memory.run_id, SMALL).open(
            here, memory.run_id
        ) as slot:
            assert slot.memory is not None
            assert slot.memory.base == 100 + memory.base
    # Another simulation may resume from a copy of the checkpoint.
    for memory in memories[:2]:
        home = choose("auto", elsewhere, memory.run_id, SMALL)
        with home.open(elsewhere, memory.run_id) as slot:
            assert slot.memory is None
            slot.save(memory)
    default.SCRATCH.close()


def test_simulations_keep_large_state_in_temporary_files(tmp_path: Path) -> None:
    home = choose("auto", context(0), FID, LARGE)
    assert folder_of(home) == tmp_path / "scratch" / FID.hex()
    assert isinstance(home, FileHome)
    assert not home.durable
    default.SCRATCH.close()
    assert list((tmp_path / "scratch").iterdir()) == []


@pytest.mark.parametrize("partition", [None, 0])
@pytest.mark.parametrize("num_bytes", [SMALL, LARGE])
def test_deployed_clients_keep_files(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    partition: int | None,
    num_bytes: int,
) -> None:
    deploy(monkeypatch)
    home = choose("auto", context(partition), FID, num_bytes)
    assert folder_of(home) == tmp_path / "user/.local/state/fl-lowrank"
    assert isinstance(home, FileHome)
    assert home.durable
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    home = choose("auto", context(partition), FID, num_bytes)
    assert folder_of(home) == tmp_path / "state/fl-lowrank"
    monkeypatch.setenv("XDG_STATE_HOME", "state")
    home = choose("auto", context(partition), FID, num_bytes)
    assert folder_of(home) == tmp_path / "user/.local/state/fl-lowrank"


@pytest.mark.parametrize("deployed", [False, True])
def test_node_config_and_environment_override_the_default(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, deployed: bool
) -> None:
    if deployed:
        deploy(monkeypatch)
    monkeypatch.setenv("FL_LOWRANK_MEMORY_DIR", str(tmp_path / "environment"))
    assert folder_of(choose("auto", context(), FID, 8)) == tmp_path / "environment"
    here = with_config(fl_lowrank_memory_dir=str(tmp_path / "config"))
    assert folder_of(choose("auto", here, FID, 8)) == tmp_path / "config"
    with pytest.raises(SettingError, match="expected an absolute path"):
        choose("auto", with_config(fl_lowrank_memory_dir="here"), FID, 8)


@pytest.mark.parametrize("fault", ["unusable", "relative", "unsaved"])
@pytest.mark.parametrize(
    "setting", ["FL_LOWRANK_MEMORY_DIR", "fl-lowrank-memory-dir", "argument memory"]
)
def test_advice_names_the_setting_that_takes_precedence(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    tmp_path: Path,
    setting: str,
    fault: str,
) -> None:
    (tmp_path / "unusable").write_text("")
    folder = fault if fault == "relative" else str(tmp_path / fault)
    monkeypatch.setenv(default.VARIABLE, folder)
    is_variable = setting == default.VARIABLE
    here = context() if is_variable else with_config(fl_lowrank_memory_dir=folder)
    argument = folder if setting == "argument memory" else None
    try:
        home = choose(default.home_of(argument), here, FID, 8)
        assert isinstance(home, FileHome)
        with home.open(here, FID) as slot:
            home.path(here, FID).mkdir()  # which a file cannot replace
            slot.save(FULL)
        advice = caplog.text
    except SettingError as error:
        advice = str(error)
    assert setting in advice
    assert (default.VARIABLE in advice) == is_variable


def test_missing_home_folder_raises_a_setting_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    deploy(monkeypatch)

    def no_home_folder() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.setattr(Path, "home", no_home_folder)
    with pytest.raises(SettingError, match="FL_LOWRANK_MEMORY_DIR"):
        choose("auto", context(), FID, 8)


def test_mod_selects_the_backend_by_model_size(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    client = Client()
    client.serve(codec="*: topk(k=4)")
    assert default.load_from_context(client.context) is not None
    monkeypatch.setattr(default, "LARGE_BYTES", 64 * 4 - 1)
    client = Client()
    client.serve(codec="*: topk(k=4)")
    assert not client.context.state
    (found,) = (tmp_path / "scratch").glob("*/partition-3.memory/*.full")
    assert found.stat().st_size > 256
    monkeypatch.setattr(default, "LARGE_BYTES", 64 * 4)
    client = Client()
    client.serve(codec="*: topk(k=4)")
    assert client.context.state


def test_explicit_backend_overrides_the_environment(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("FL_LOWRANK_MEMORY_DIR", str(tmp_path / "environment"))
    client = Client()
    client.mod = CompressionMod(memory=FileHome(tmp_path / "argument"))
    assert not client.serve(codec="*: topk(k=4)").has_error()
    assert {p.name for p in tmp_path.iterdir()} == {"argument"}
    client.mod = CompressionMod(memory=ContextHome())
    assert not client.serve(request_id=(1, 2), codec="*: topk(k=4)").has_error()
    assert {p.name for p in tmp_path.iterdir()} == {"argument"}
    assert client.context.state


def test_server_cannot_choose_the_state_folder(tmp_path: Path) -> None:
    """The folder is read from neither the run config nor a message's config."""
    named = {"fl-lowrank-memory-dir": str(tmp_path / "named")}
    client = Client()
    client.context.run_config = dict(named)
    answer = client.answer(message(request().pack(), named))
    assert not answer.has_error()
    assert not (tmp_path / "named").exists()
    assert default.load_from_context(client.context) is not None


def test_unusable_folder_gives_an_error_reply_before_training(
    tmp_path: Path,
) -> None:
    (tmp_path / "file").write_text("")
    client = Client()
    client.mod = CompressionMod(memory=FileHome(tmp_path / "file"))
    answer = client.serve()
    assert answer.has_error()
    assert "expected a folder for files and locks" in answer.error.reason
    assert client.saw == []  # the training function was not called


def test_file_backend_ignores_state_in_the_context(tmp_path: Path) -> None:
    client = Client()
    save(client.context, FULL)
    client.mod = CompressionMod(memory=FileHome(tmp_path))
    assert not client.serve().has_error()
