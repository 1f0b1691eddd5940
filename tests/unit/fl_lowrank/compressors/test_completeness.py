"""Tests that every built-in compressor is registered, exported and documented."""

import importlib
import inspect
import pkgutil
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import ClassVar

import pytest

import fl_lowrank as fll
from fl_lowrank import compressors
from fl_lowrank.compressors import COMPRESSORS, Then, registry
from fl_lowrank.compressors.combinators.then import walk_compressors
from fl_lowrank.errors import SettingError
from fl_lowrank.tools import checks
from fl_lowrank.types import Coding, Compressor, Kind, Payload
from tests.golden.cases import COMMAND, FOLDER, read
from tests.support.instances import INSTANCES
from tests.support.sources import ROOT

MODULES = [
    importlib.import_module(module.name)
    for module in pkgutil.walk_packages(
        compressors.__path__, f"{compressors.__name__}."
    )
]
KINDS = {
    value
    for module in MODULES
    for value in vars(module).values()
    if isinstance(value, Kind)
}
CLASSES = [
    value
    for module in MODULES
    for value in vars(module).values()
    if inspect.isclass(value)
    and issubclass(value, Compressor)
    and not inspect.isabstract(value)
    and value.__module__ == module.__name__
]
#: The codes that were assigned by hand, by position; None was never used.
NUMBERED_KINDS = (
    *("dense", "half", "sparse", "seeded", "powers", "levels", "lowrank", "shrunk"),
    *("blocks", "signs", "binades", None, "eden", "rotated", "dithered", None),
    *("spherical", None, "projected", "tucker", "train", "sketch", "induced", "root"),
    *("joint", "marginals"),
)


def walk_payloads(payloads: Iterable[object]) -> Iterator[Payload]:
    """Yield the payloads and, recursively, all payloads nested in them."""
    for payload in payloads:
        if isinstance(payload, Payload):
            yield payload
            yield from walk_payloads(field.value for field in payload.fields.values())


def assert_covers_all_formats(payloads: Iterable[Payload], advice: str) -> None:
    parts = list(walk_payloads(payloads))
    missing = set(registry.DECODERS) & KINDS - {part.kind for part in parts}
    assert not missing, f"no message of {[kind.name for kind in missing]}; {advice}"
    assert {f.coding for part in parts for f in part.fields.values()} == set(Coding)


def test_every_class_is_registered_and_exported() -> None:
    assert len(CLASSES) >= 44
    for cls in CLASSES:
        name, module = cls.__name__, cls.__module__.removeprefix(compressors.__name__)
        line = f"{module}:{name}"
        assert name in compressors.__all__, f"add `{line}` to BY_NAME in builtin.py"
        assert cls is Then or COMPRESSORS[cls.name] is cls
        assert name in fll.__all__
        assert getattr(fll, name) is cls


def test_type_checkers_see_every_export() -> None:
    source = inspect.getsource(compressors)
    for name in compressors.__all__:
        assert f"{name} as {name}" in source, f"import `{name} as {name}`"


def test_every_compressor_has_a_row_in_the_manual() -> None:
    page = (ROOT / "docs" / "reference" / "compressors.md").read_text(encoding="utf-8")
    cells = " ".join(row.split("|")[1] for row in page.splitlines() if row[:1] == "|")
    missing = [c.name for c in CLASSES if c is not Then and f"`{c.name}(" not in cells]
    assert not missing, (
        f"add a row for {missing} to the table in docs/reference/compressors.md"
    )


def test_every_kind_has_a_decoder() -> None:
    missing = {kind.code: kind.name for kind in KINDS if kind not in registry.DECODERS}
    assert not missing, f"add the classes of {missing} to BY_CODE in builtin.py"


def test_tables_hold_what_registering_each_class_would_enter() -> None:
    before = dict(COMPRESSORS), dict(registry.DECODERS), dict(registry.KINDS)
    for cls in set(CLASSES) - {Then}:
        registry.register(cls)  # raises for a duplicate name or code
    assert before == (COMPRESSORS, registry.DECODERS, registry.KINDS)
    assert all(cls.name == name for name, cls in COMPRESSORS.items())
    assert all(kind.code == code for code, kind in registry.KINDS.items())


def test_contract_tests_cover_every_compressor_and_format() -> None:
    covered = {type(part) for c in INSTANCES for part in walk_compressors(c)}
    assert covered >= {Then, *(COMPRESSORS.get(cls.name, Then) for cls in CLASSES)}
    x = fll.rng.stream(0).normal(40, 24)
    payloads = [c.encode(x, c.init(x.shape), fll.rng.stream(1))[0] for c in INSTANCES]
    assert_covers_all_formats(payloads, "add an example spec that sends one")


def test_golden_files_cover_every_format() -> None:
    payloads = [fll.unpack(read(path).message) for path in FOLDER.glob("*.json")]
    assert_covers_all_formats(payloads, f"run `{COMMAND}`")


def test_every_check_is_part_of_the_contract() -> None:
    laws = {law.__name__ for law in (*checks.LAWS, *checks.STATISTICAL_LAWS)}
    exported = {name for name in checks.__all__ if name.startswith("check_")}
    assert exported - laws == {"check_all", "check_law", "check_guarantee_on"}


def test_wire_codes_never_change_and_new_ones_are_derived_from_names() -> None:
    numbered = {name: code for code, name in enumerate(NUMBERED_KINDS) if name}
    codes = {kind.name: kind.code for kind in KINDS}
    assert len(codes) == len(KINDS)
    assert codes == {name: Kind.named(name).code for name in codes} | numbered
    assert [coding.value for coding in Coding] == list(range(len(Coding)))


@pytest.mark.parametrize(
    ("new_name", "message"),
    [("topk", "already called 'topk'"), ("twin", "code 2, which is taken by 'sparse'")],
)
def test_duplicate_name_or_code_is_refused(new_name: str, message: str) -> None:
    @dataclass(frozen=True)
    class Twin(fll.TopK):
        name: ClassVar[str] = new_name
        kind: ClassVar[Kind] = replace(fll.TopK.kind, name="twin")

    with pytest.raises(SettingError, match=message):
        registry.register(Twin)
    assert COMPRESSORS.get(new_name) is not Twin


def test_example_specs_are_not_inherited(monkeypatch: pytest.MonkeyPatch) -> None:
    class Variant(fll.Svd):
        name: ClassVar[str] = "variant"

    monkeypatch.setitem(COMPRESSORS, "variant", Variant)
    assert registry.list_examples("svd") == fll.Svd.example_specs
    assert registry.list_examples("variant") == ("variant()",)
