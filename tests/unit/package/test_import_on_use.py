"""A process imports only what it uses. These tests count modules in new processes."""

import subprocess
import sys
from typing import get_args, get_type_hints

import pytest
import torch
from flwr.serverapp.strategy import FedAvg

import fl_lowrank as fll
from fl_lowrank import clients, compare
from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from tests.support.imported_modules import (
    list_imports,
    record_last_round,
)
from tests.support.sources import ROOT, list_dependencies, list_library_modules


@pytest.fixture(scope="module")
def default_calls() -> list:
    return record_last_round(Compressed(FedAvg(fraction_evaluate=0.0), seed=0))


def test_package_lists_its_names_without_pytorch() -> None:
    code = """
import fl_lowrank as fll
from fl_lowrank import build_initial_model, errors
assert {*fll.__all__, "Svd", "types", "wire"} <= set(dir(fll))
assert {"Svd", "lowrank"} <= set(dir(fll.compressors))
assert not hasattr(fll, "missing")
"""
    assert "torch" not in list_imports(code)


@pytest.mark.parametrize("flag", ["--version", "--help"])
def test_command_answers_without_pytorch(flag: str) -> None:
    command = [sys.executable, "-X", "importtime", "-m", "fl_lowrank", flag]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert "fl-lowrank" in done.stdout
    assert "fl_lowrank.errors" in done.stderr
    assert not {"torch", "PyTorch."} & set(done.stderr.split())


def test_mod_with_any_setting_passes_plain_messages_without_pytorch() -> None:
    code = """
import numpy as np
from fl_lowrank.clients import CompressionMod, ContextHome, FileHome
from tests.support.bare_client import answer

class OwnMod(CompressionMod):
    pass

for mod in (
    OwnMod(),
    CompressionMod(print, "~/state", "gpu", [np.ones(3)]),
    CompressionMod(memory=ContextHome(), initial_arrays=True),
    CompressionMod(memory=FileHome(), initial_arrays=list),
):
    assert answer(given, pickle.loads(pickle.dumps(mod))).array_records
"""
    call, *_ = record_last_round(FedAvg(fraction_evaluate=0.0))
    assert "torch" not in list_imports(code, call)


def test_first_messages_in_threads_import_no_unused_family(default_calls) -> None:
    code = """
from concurrent.futures import ThreadPoolExecutor
from fl_lowrank.clients import CompressionMod
from tests.support.bare_client import train

sys.setswitchinterval(1e-5)
with ThreadPoolExecutor(len(given)) as pool:
    types = pool.map(train, given, [CompressionMod()] * len(given))
    assert set(types) == {"fl-lowrank/1"}
"""
    ours = [x for x in list_imports(code, default_calls) if x.startswith("fl_lowrank")]
    unused = "sketch", "spherical", "svd", "eden", "qsgd", "by_importance", "legacy"
    assert not [name for name in ours if name.endswith(unused)]
    assert len(ours) <= 183  # release 0.13 imported 209


def test_threads_can_use_all_names_at_once() -> None:
    code = """
from concurrent.futures import ThreadPoolExecutor
import fl_lowrank as fll

sys.setswitchinterval(1e-5)
with ThreadPoolExecutor(len(fll.__all__)) as pool:
    values = list(pool.map(lambda name: getattr(fll, name), fll.__all__))
from fl_lowrank import *
assert all(globals()[name] is value for name, value in zip(fll.__all__, values))
"""
    assert "fl_lowrank.compressors.spherical" in list_imports(code)


def test_no_import_enters_an_eager_package_through_one_of_its_modules() -> None:
    """Python locks such a module before its package, whose ``__init__`` needs it.

    Another thread, which imports the package itself, takes the locks in reverse order.
    """
    modules = list_library_modules()
    eager = {
        package
        for package in modules
        for name in list_dependencies(package, with_lazy=False)
        if name.startswith(f"{package}.")
    }
    assert "fl_lowrank.feedback" in eager
    # Their parent packages have imported these before any name can be used.
    eager -= {"fl_lowrank.compressors", "fl_lowrank.clients.storage"}
    # These are functions, which the package exports under their modules' names.
    functions = {f"fl_lowrank.tools.report.{x}" for x in ("catalogue", "transfers")}
    for module in modules:
        packages = {x for x in eager if not f"{module}.".startswith(f"{x}.")}
        if module.startswith("fl_lowrank.compare"):
            packages -= set(compare._IMPORTED_FIRST)
        for name in list_dependencies(module, with_lazy=True) - functions:
            assert not [x for x in packages if name.startswith(f"{x}.")], module


def test_the_table_of_compressors_is_a_dict_that_spec_strings_use(monkeypatch) -> None:
    table = fll.COMPRESSORS
    assert type(table) is dict
    assert all(cls.name == name for name, cls in table.items())
    monkeypatch.setitem(table, "largest", fll.TopK)
    assert fll.parse("largest(k=2)") == fll.TopK(k=2)
    renamed = fll.register(type("Renamed", (fll.TopK,), {"name": "renamed"}))
    assert table.pop("renamed") is renamed


def test_compressor_is_imported_when_something_names_it() -> None:
    code = """
import dataclasses, pytest
import fl_lowrank as fll

with pytest.raises(fll.errors.SpecError, match="did you mean spherical"):
    fll.parse("spherikal()")
assert str(fll.parse("SVD(rank=2)")) == "svd(rank=2)"
assert fll.decode(fll.unpack(given)).tolist() == [1.0, -1.0]
for members, text in (
    ({"name": "nf4"}, "Nf4 is already called"),
    ({"name": "twin", "kind": dataclasses.replace(fll.TopK.kind, code=12)}, "'eden'"),
):
    with pytest.raises(fll.errors.SettingError, match=text):
        fll.register(type("Twin", (fll.TopK,), members))
"""
    payload, _ = fll.Sign().encode(torch.tensor([1.0, -1.0]), {}, fll.rng.stream(0))
    ours = [x for x in list_imports(code, fll.pack(payload)) if ".compressors." in x]
    names = {name.rpartition(".")[2] for name in ours}
    assert {"svd", "sign"} <= names
    assert not {"spherical", "sketch", "tucker", "qsgd"} & names


def test_names_and_annotations_of_the_clients_resolve() -> None:
    assert set(clients.__all__) <= set(dir(clients))
    alias, _ = get_args(get_type_hints(CompressionMod.__init__)["gradient"])
    assert "Tensor" in str(alias.__value__)
