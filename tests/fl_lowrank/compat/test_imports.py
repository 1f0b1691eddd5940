"""Every import path of a module yields one object, and old names keep working."""

from __future__ import annotations

import importlib
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import fl_lowrank
from fl_lowrank.compat import imports
from fl_lowrank.compat.imports import MOVED, WITH_OLD_NAMES
from fl_lowrank.research import consensus

ROOT = Path(__file__).parents[3]


def run_python(*arguments, folder=ROOT):
    command = [sys.executable, *arguments]
    return subprocess.check_output(command, cwd=folder, text=True)


@pytest.mark.parametrize("old", sorted(MOVED.keys() - WITH_OLD_NAMES.keys()))
def test_released_path_is_the_current_module(old):
    current = importlib.import_module(f"fl_lowrank.{MOVED[old]}")
    assert importlib.import_module(f"fl_lowrank.{old}") is current
    assert getattr(fl_lowrank, old) is current
    assert current.__spec__.name == f"fl_lowrank.{MOVED[old]}"


@pytest.mark.parametrize(
    ("old", "current"),
    [
        ("fl_lowrank.testing.transport", "fl_lowrank.tools.testing.transport"),
        ("fl_lowrank.consensus.relay", "fl_lowrank.research.consensus.relay"),
        ("fl_lowrank.strategies.links", "fl_lowrank.strategies.messaging"),
        ("strategies.links.uplink", "fl_lowrank.strategies.precision.uplink"),
        ("clients", "fl_lowrank.clients"),
        ("clients.storage.file", "fl_lowrank.clients.storage.file"),
        ("strategies.ledger", "fl_lowrank.strategies.ledger"),
    ],
)
def test_submodules_and_top_level_folders_are_the_same_modules(old, current):
    assert importlib.import_module(old) is importlib.import_module(current)


@pytest.mark.parametrize("name", ["benchmarks", "testing.missing", "clients.missing"])
def test_other_names_are_not_found(name):
    with pytest.raises(ModuleNotFoundError, match=name):
        importlib.import_module(f"fl_lowrank.{name}")


def test_deprecated_name_warns_at_the_callers_line():
    with pytest.warns(DeprecationWarning, match=r"use .*consensus\.Relay$") as seen:
        from fl_lowrank.consensus import MailRoom
    assert MailRoom is consensus.Relay
    assert {warning.filename for warning in seen} == {__file__}
    assert "MailRoom" not in consensus.__all__


def test_renamed_module_warns_at_the_callers_line(monkeypatch):
    monkeypatch.delitem(sys.modules, "fl_lowrank.spec", raising=False)
    with pytest.warns(DeprecationWarning, match=r"use .*parsing\.rules$") as seen:
        from fl_lowrank.spec import parse
    assert parse is fl_lowrank.parse
    assert seen[0].filename == __file__


def test_second_thread_waits_for_the_module_of_an_old_path(monkeypatch):
    old, second = "fl_lowrank.theory", []

    def import_slowly(name):
        second.append(pool.submit(__import__, old, fromlist=["*"]))
        with pytest.raises(TimeoutError):
            second[0].result(timeout=0.1)
        return importlib.import_module(name)

    monkeypatch.delitem(sys.modules, old, raising=False)
    monkeypatch.setattr(imports, "import_module", import_slowly)
    with ThreadPoolExecutor(1) as pool:
        first = importlib.import_module(old)
    assert first is second[0].result() is sys.modules["fl_lowrank.research.theory"]


@pytest.mark.slow
def test_top_level_folder_can_be_imported_first():
    code = (
        "from clients.compression import CompressionMod; import fl_lowrank.clients; "
        "print(CompressionMod is fl_lowrank.clients.CompressionMod)"
    )
    assert run_python("-c", code) == "True\n"


@pytest.mark.slow
def test_an_apps_own_package_named_clients_is_left_alone(tmp_path):
    (tmp_path / "clients").mkdir()
    (tmp_path / "clients/__init__.py").touch()
    (tmp_path / "clients/compression.py").write_text("OWNER = 'app'")
    code = "import fl_lowrank.clients, clients.compression as c; print(c.OWNER)"
    assert run_python("-c", code, folder=tmp_path) == "app\n"


@pytest.mark.slow
def test_released_command_runs():
    assert "Copy fl-lowrank into" in run_python("-m", "fl_lowrank.vendor", "--help")


@pytest.mark.parametrize(
    ("module", "old", "current"),
    [
        ("downlink.message", "Link", "StoredDelta"),
        ("strategies.links.run_state", "RunState", "RunState"),
        ("strategies.matching", "PendingRequest", "PendingRequest"),
        ("strategies.settings", "Settings", "Settings"),
        ("strategies.running.settings", "Settings", "Settings"),
        ("strategies.running.loop", "Patience", "Patience"),
        ("strategies.running.loop", "TrainingProgress", "TrainingProgress"),
        ("strategies.links.uplink", "Uplink", "Uplink"),
        ("strategies.messaging.uplink", "Uplink", "Uplink"),
        ("strategies.messaging.precision_policy", "PrecisionPolicy", "PrecisionPolicy"),
        ("strategies.aggregation.clipping", "ClippingBound", "ClippingBound"),
        ("strategies.moments", "_SentRequest", "MomentsRequest"),
    ],
)
def test_class_in_an_earlier_pickle_is_found(module, old, current):
    assert pickle.loads(f"cfl_lowrank.{module}\n{old}\n.".encode()).__name__ == current


def test_a_split_module_keeps_its_names_for_programs_and_pickles():
    from fl_lowrank.flower.sent_model import SentModel
    from fl_lowrank.model import encoding, reading

    assert encoding.read_update is reading.read_update
    assert pickle.loads(b"cfl_lowrank.flower.arrays\nSentModel\n.") is SentModel
