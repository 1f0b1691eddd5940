"""The repository's source files, and what they import."""

import ast
import re
from functools import cache
from importlib.util import resolve_name
from pathlib import Path

ROOT = Path(__file__).parents[2]
_LOCATION = re.compile(r"(fl_lowrank)?(\.\w+)+(:\w*)?")


@cache
def parse(source: str) -> ast.Module:
    """Return a source's syntax tree, which several tests read and none may change."""
    return ast.parse(source)


@cache
def list_nodes(source: str) -> list[ast.AST]:
    return list(ast.walk(parse(source)))


@cache
def imports(source: str) -> list[tuple[int, str, int]]:
    """Return the relative level, dotted name and line number of each import."""
    found = []
    for node in list_nodes(source):
        if isinstance(node, ast.Import):
            found += [(0, alias.name, node.lineno) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            start = f"{node.module}." if node.module else ""
            names = [start + alias.name for alias in node.names]
            found += [(node.level, name, node.lineno) for name in names]
    return found


def sources(package: str) -> list[Path]:
    return sorted((ROOT / package).rglob("*.py"))


@cache
def list_library_modules() -> dict[str, Path]:
    """Return the file of each module that a wheel installs, by its full name."""
    modules = {}
    for package in "fl_lowrank", "clients", "strategies", "compare":
        prefix = "" if package == "fl_lowrank" else "fl_lowrank."
        for path in sources(package):
            name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
            modules[prefix + name.removesuffix(".__init__")] = path
    return modules


@cache
def list_dependencies(module: str, *, with_lazy: bool) -> set[str]:
    """Return the library's modules that a module imports when it is executed.

    ``with_lazy`` adds the imports in functions and for type checkers, and the strings
    that locate a lazy name.
    """
    modules = list_library_modules()
    path = modules[module]
    package = module if path.stem == "__init__" else module.rpartition(".")[0]
    text = path.read_text("utf-8")
    names = []
    for node in list_nodes(text) if with_lazy else parse(text).body:
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            source = resolve_name("." * node.level + (node.module or ""), package)
            inner = [f"{source}.{alias.name}" for alias in node.names]
            names += [name if name in modules else source for name in inner]
        elif isinstance(node, ast.Constant) and _LOCATION.fullmatch(str(node.value)):
            names.append(resolve_name(node.value.partition(":")[0], package))
    return {name for name in names if name in modules and name != module}
