"""Compressors of other packages: found by their entry points, or registered."""

import importlib
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from threading import Barrier
from types import ModuleType
from typing import ClassVar

import pytest
import torch

import fl_lowrank as fll
from fl_lowrank.compressors import COMPRESSORS, plugins
from fl_lowrank.compressors.decoders import DECODERS, KINDS
from fl_lowrank.errors import SettingError, SpecError, WireError
from fl_lowrank.tools import checks
from tests.support import processes
from tests.support.sources import ROOT

PAGE = (ROOT / "docs" / "how-to" / "custom-compressors.md").read_text("utf-8")
#: The module and the project file of the page.
MODULE, PROJECT = (
    re.search(rf"```{kind}\n# {name}\n(.*?)```", PAGE, re.DOTALL)[1]
    for kind, name in (("python", "my_package.py"), ("toml", "pyproject.toml"))
)


@pytest.fixture(autouse=True)
def _tables(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Forget what a test has registered."""
    monkeypatch.setattr(plugins, "_loaded", False)
    for name in (plugins.MODULES, "PYTHONPATH"):
        monkeypatch.setenv(name, os.environ.get(name, ""))
    tables = COMPRESSORS, DECODERS, KINDS
    before = [dict(table) for table in tables]
    yield
    for table, old in zip(tables, before, strict=True):
        table.clear()
        table.update(old)
    plugins.needs.cache_clear()
    plugins.require.cache_clear()
    sys.modules.pop("my_package", None)


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Give a folder on the path with the page's module."""
    (tmp_path / "my_package.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


@pytest.fixture
def installed(folder: Path) -> Path:
    """Install it as its project file says."""
    about = folder / "my_package-1.0.dist-info"
    about.mkdir()
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: my-package\n")
    (about / "top_level.txt").write_text("my_package\n")
    point = re.search(r"\[project\.entry-points\.\"(.*?)\"\]\n(.*?)\n", PROJECT)
    assert point is not None
    text = f"[{point[1]}]\n{point[2].replace(chr(34), '')}\n"
    (about / "entry_points.txt").write_text(text)
    return folder


def module() -> ModuleType:
    return __import__("my_package")


@pytest.mark.usefixtures("folder")
def test_the_compressor_of_the_page_keeps_the_contract() -> None:
    checks.check_all(module().Peaks())


def test_a_file_may_have_its_suffix_in_upper_case(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])
    (path := tmp_path / "MINE.PY").write_text(MODULE)
    plugins.share_module(str(path))
    assert str(fll.parse("peaks()")) == "peaks()"
    assert plugins.list_shared_modules() == [str(path)]


@pytest.mark.usefixtures("installed")
def test_an_installed_package_needs_nothing_else() -> None:
    found = fll.parse("topk(k=9) >> natural()")
    assert "my_package" not in sys.modules  # not before somebody asks
    found = fll.parse("peaks()")
    assert type(found) is module().Peaks
    assert str(fll.ModelCodec("*.bias: f16(); *: Peaks")) == "*.bias: f16(); *: peaks()"
    assert plugins.needs("*.bias: f16(); *: peaks()") == ("peaks=my-package",)
    assert plugins.needs("topk(k=9)") == ()


@pytest.mark.usefixtures("installed")
def test_a_request_finds_a_compressor_that_is_installed_but_not_loaded() -> None:
    assert "peaks" not in COMPRESSORS
    plugins.require(("peaks=my-package",))
    assert "my_package" in sys.modules


def decoded(message: bytes) -> list[float]:
    found: list[float] = fll.decode(fll.unpack(message)).tolist()
    return found


@pytest.mark.usefixtures("installed")
def test_messages_are_read_by_a_process_that_was_told_nothing() -> None:
    x = torch.tensor([4.0, -3.0, 1.0])
    payload, _ = fll.parse("peaks()").encode(x, {}, fll.rng.stream(0))
    assert processes.run(decoded, fll.pack(payload)) == [3.5, -3.5, 0.0]


@pytest.mark.usefixtures("folder")
def test_a_missing_plugin_error_names_its_package() -> None:
    with pytest.raises(
        SpecError, match=r"'peaks', which is unknown.* is in\s+my-package"
    ):
        plugins.require(("peaks=my-package",))
    payload, _ = module().Peaks().encode(torch.ones(3), {}, fll.rng.stream(0))
    with pytest.raises(WireError, match="and the compressor's package"):
        fll.unpack(fll.pack(payload))
    fll.register(module().Peaks)
    plugins.require(("peaks=my-package", "what=is this?\n"))
    assert fll.decode(fll.unpack(fll.pack(payload))).tolist() == [1.0] * 3


def test_a_module_is_shared_with_processes(folder: Path) -> None:
    plugins.share_module("my_package")
    code = "import fl_lowrank; print(fl_lowrank.parse('peaks()'))"
    path = os.pathsep.join([os.environ["PYTHONPATH"], str(ROOT)])
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd="/",
        capture_output=True,
        text=True,
        check=True,
        env={**os.environ, "PYTHONPATH": path},
    )
    assert done.stdout.strip() == "peaks()"
    assert os.environ["PYTHONPATH"].split(os.pathsep)[0] == str(folder)
    with pytest.raises(
        SettingError, match="os: expected a module with custom compressors"
    ):
        plugins.share_module("os")


def test_a_broken_package_does_not_hide_others(
    installed: Path, caplog: pytest.LogCaptureFixture
) -> None:
    about = installed / "my_package-1.0.dist-info" / "entry_points.txt"
    about.write_text(f"{about.read_text()}absent = my_package:Absent\n")
    assert str(fll.parse("peaks()")) == "peaks()"
    assert "'absent' of my-package cannot be used" in caplog.text


def test_a_package_may_read_texts_while_it_is_imported(
    installed: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (installed / "early.py").write_text("import fl_lowrank\nfl_lowrank.parse('rare()')")
    about = installed / "my_package-1.0.dist-info" / "entry_points.txt"
    about.write_text(f"{about.read_text()}early = early:Early\n")
    assert str(fll.parse("peaks()")) == "peaks()"
    assert "'early' of my-package cannot be used" in caplog.text


@pytest.mark.usefixtures("installed")
def test_threads_wait_until_packages_are_loaded() -> None:
    both = Barrier(2)

    def parsed(_: int) -> str:
        both.wait()
        return str(fll.parse("peaks()"))

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(parsed, range(2))) == ["peaks()"] * 2


@pytest.mark.usefixtures("folder")
def test_a_class_that_was_edited_takes_the_place_of_the_old_one() -> None:
    old = fll.register(module().Peaks)
    assert type(fll.parse("peaks()")) is old
    new = importlib.reload(module()).Peaks
    new.kind = fll.Kind.named("peaks", scale=fll.Coding.RAW)
    fll.register(new)
    assert type(fll.parse("peaks()")) is new
    assert DECODERS[KINDS[new.kind.code]] is new


def test_names_are_taken_once() -> None:
    @dataclass(frozen=True)
    class Mine(fll.Identity):
        name: ClassVar[str] = "topk"

    with pytest.raises(
        SettingError, match=r"TopK is already called 'topk'; rename .*Mine"
    ):
        fll.register(Mine)
    Mine.name = "Not-A-Name"
    with pytest.raises(SettingError, match="lowercase letters"):
        fll.register(Mine)
    Mine.name = "mine"
    assert fll.register(fll.register(Mine)) is Mine  # twice is no mistake

    @dataclass(frozen=True)
    class Other(fll.Identity):
        name: ClassVar[str] = "other"
        kind: ClassVar[fll.Kind] = fll.Kind(0, "other", ("x",), (fll.Coding.RAW,))

    with pytest.raises(SettingError, match="has the code 0, which is taken by 'dense'"):
        fll.register(Other)


def test_a_codec_takes_a_compressor_without_a_name_of_its_own() -> None:
    class Variant(fll.TopK):
        pass

    assert fll.ModelCodec(Variant(k=2)).compressors == [Variant(k=2)]
    assert COMPRESSORS["topk"] is fll.TopK
    with pytest.raises(SettingError, match=r"rename .*Variant"):
        fll.parse_scheduled(Variant(k=2))  # which clients would take for another


@pytest.mark.usefixtures("folder")
def test_a_variant_sends_the_same_kind() -> None:
    class Variant(module().Peaks):
        name: ClassVar[str] = "variant"

    fll.register(Variant)
    fll.register(module().Peaks)
    payload, _ = Variant().encode(torch.ones(3), {}, fll.rng.stream(0))
    assert DECODERS[payload.kind] is module().Peaks
