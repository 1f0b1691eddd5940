"""Every import path of a module yields one object."""

import importlib
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from fl_lowrank.compat import imports
from tests.support.sources import ROOT


def run_python(*arguments, folder=ROOT):
    command = [sys.executable, *arguments]
    return subprocess.check_output(command, cwd=folder, text=True)


@pytest.mark.parametrize(
    ("alias", "current"),
    [
        ("fl_lowrank.topology", "fl_lowrank.research.topology"),
        ("fl_lowrank.mixing", "fl_lowrank.research.mixing"),
        ("clients", "fl_lowrank.clients"),
        ("clients.storage.file", "fl_lowrank.clients.storage.file"),
        ("strategies.ledger", "fl_lowrank.strategies.ledger"),
    ],
)
def test_submodules_and_top_level_folders_are_the_same_modules(alias, current):
    assert importlib.import_module(alias) is importlib.import_module(current)


@pytest.mark.parametrize("name", ["benchmarks", "testing", "clients.missing"])
def test_other_names_are_not_found(name):
    with pytest.raises(ModuleNotFoundError, match=name):
        importlib.import_module(f"fl_lowrank.{name}")


def test_second_thread_waits_for_the_module_of_an_alias(monkeypatch):
    alias, second = "fl_lowrank.mixing", []

    def import_slowly(name):
        second.append(pool.submit(__import__, alias, fromlist=["*"]))
        with pytest.raises(TimeoutError):
            second[0].result(timeout=0.1)
        return importlib.import_module(name)

    monkeypatch.delitem(sys.modules, alias, raising=False)
    monkeypatch.setattr(imports, "import_module", import_slowly)
    with ThreadPoolExecutor(1) as pool:
        first = importlib.import_module(alias)
    assert first is second[0].result() is sys.modules["fl_lowrank.research.mixing"]


def test_top_level_folder_can_be_imported_first():
    code = (
        "from clients.compression import CompressionMod; import fl_lowrank.clients; "
        "print(CompressionMod is fl_lowrank.clients.CompressionMod)"
    )
    assert run_python("-c", code) == "True\n"


def test_an_apps_own_package_named_clients_is_left_alone(tmp_path):
    (tmp_path / "clients").mkdir()
    (tmp_path / "clients/__init__.py").touch()
    (tmp_path / "clients/compression.py").write_text("OWNER = 'app'")
    code = "import fl_lowrank.clients, clients.compression as c; print(c.OWNER)"
    assert run_python("-c", code, folder=tmp_path) == "app\n"
