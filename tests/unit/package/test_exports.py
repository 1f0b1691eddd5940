"""Each ``__all__`` is sorted and complete, and public names are documented."""

import ast
import importlib
import importlib.util
import inspect
from itertools import chain
from pathlib import Path

import pytest

from tests.support.sources import ROOT, parse

LIBRARIES = ("fl_lowrank", "clients", "strategies", "compare")
FILES = [p for name in LIBRARIES for p in sorted((ROOT / name).rglob("*.py"))]
#: The exports of `compressors` are computed, and checked by its own tests.
COMPUTED = ROOT / "fl_lowrank" / "compressors" / "__init__.py"
PACKAGES = [p for p in FILES if p.name == "__init__.py" and p != COMPUTED]


def relative_path(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def exported_names(tree: ast.Module) -> list[str] | None:
    """Return the names in ``__all__``, or None if there is none."""
    for node in tree.body:
        if isinstance(node, ast.Assign):
            (target, *_) = node.targets
            if isinstance(target, ast.Name) and target.id == "__all__":
                names = ast.literal_eval(node.value)
                assert isinstance(names, list)
                return names
    return None


def defined_names(tree: ast.Module) -> set[str]:
    """Return the public names that a package defines or imports from its modules."""
    names: set[str] = set()
    lazy = (n for node in tree.body if isinstance(node, ast.If) for n in node.body)
    for node in chain(tree.body, lazy):
        if isinstance(node, ast.ImportFrom) and node.level == 1:
            names |= {alias.asname or alias.name for alias in node.names}
        elif isinstance(node, ast.FunctionDef | ast.ClassDef):
            names.add(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            names |= {t.id for t in targets if isinstance(t, ast.Name)}
    return {name for name in names if name[0] not in "_*"}


def sort_key(name: str) -> tuple[int, str]:
    """Sort like ruff: constants, then classes, then the rest."""
    kind = 0 if name.isupper() else 1 if name[0].isupper() else 2
    return (kind, name)


def export_faults(file: str, source: str, needed: bool) -> list[str]:
    """Return one line for each name that is missing, undefined or out of order."""
    tree = parse(source)
    names, found = exported_names(tree), defined_names(tree)
    if names is None:
        return [f"{file}: no __all__, but {min(found)}"] if needed and found else []
    faults = [f"{file}: {n} is not in __all__" for n in sorted(found - set(names))]
    if needed:
        faults += [
            f"{file}: __all__ names {n}, which is nowhere bound"
            for n in names
            if n not in found
        ]
    if names != sorted(set(names), key=sort_key):
        faults.append(f"{file}: __all__ is not sorted, or names something twice")
    return faults


def docstring_faults(file: str, source: str) -> list[str]:
    """Return one line for each public module, class or function without docstring."""
    tree = parse(source)
    faults = [] if ast.get_docstring(tree) else [f"{file}: the module has no docstring"]

    def visit(body: list[ast.stmt], prefix: str) -> None:
        for node in body:
            if not isinstance(node, ast.FunctionDef | ast.ClassDef):
                continue
            if node.name.startswith("_"):
                continue
            if not ast.get_docstring(node):
                faults.append(f"{file}:{node.lineno}: {prefix}{node.name} has none")
            if isinstance(node, ast.ClassDef):
                visit(node.body, f"{prefix}{node.name}.")

    visit(tree.body, "")
    return faults


def test_all_public_names_are_exported() -> None:
    found = [
        export_faults(relative_path(p), p.read_text(), needed=True) for p in PACKAGES
    ]
    assert not any(found), "\n".join(chain(*found))


def test_everything_public_is_documented() -> None:
    found = [docstring_faults(relative_path(path), path.read_text()) for path in FILES]
    assert not any(found), "\n".join(chain(*found))


@pytest.mark.parametrize("name", LIBRARIES)
def test_exports_are_importable_and_documented(name: str) -> None:
    package = importlib.import_module(name)
    assert package.__all__
    for export in package.__all__:
        value = getattr(package, export)
        if inspect.isclass(value) or inspect.isroutine(value):
            assert inspect.getdoc(value), f"{name}.{export} has no docstring"


def test_checks_report_invalid_exports_and_missing_docstrings() -> None:
    good = '"""Doc."""\nfrom .a import B, c\n__all__ = ["B", "c"]\n'
    assert export_faults("f.py", good, needed=True) == []
    (line,) = export_faults("f.py", good.replace('"B", ', ""), needed=True)
    assert line == "f.py: B is not in __all__"
    (line,) = export_faults("f.py", good.replace("B, c\n", "B\n"), needed=True)
    assert line == "f.py: __all__ names c, which is nowhere bound"
    (line,) = export_faults("f.py", good.replace('"B", "c"', '"c", "B"'), needed=True)
    assert "not sorted" in line
    (line,) = export_faults("f.py", good.partition("__all__")[0], needed=True)
    assert line == "f.py: no __all__, but B"
    assert docstring_faults("f.py", '"""Doc."""\nclass A:\n    """Doc."""\n') == []
    (line,) = docstring_faults("f.py", '"""Doc."""\nclass A:\n    pass\n')
    assert line == "f.py:2: A has none"
    (line,) = docstring_faults(
        "f.py", '"""D."""\nclass A:\n    """D."""\n    def b(self): ...\n'
    )
    assert line == "f.py:4: A.b has none"
