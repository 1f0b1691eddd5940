"""The package installs and runs on other platforms than x86-64 Linux."""

import ast
import re
import tomllib
from collections.abc import Iterator

import pytest
from packaging.requirements import Requirement

from tests.support.sources import ROOT, parse, sources

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
#: Modules and names of the standard library that Windows lacks.
POSIX_ONLY = {
    *("curses", "fcntl", "grp", "posix", "pty", "pwd", "readline", "resource"),
    *("syslog", "termios", "tty", "socket.AF_UNIX", "time.tzset"),
    *(f"mmap.{name}" for name in ("MAP_PRIVATE", "MAP_SHARED", "PROT_READ")),
    *(f"os.{name}" for name in ("fork", "register_at_fork", "killpg", "setsid")),
    *(f"os.{name}" for name in ("getuid", "geteuid", "getgid", "chown", "uname")),
    *(f"os.{name}" for name in ("mkfifo", "statvfs", "sysconf", "sched_getaffinity")),
    *(f"os.{name}" for name in ("O_DIRECTORY", "O_NOFOLLOW", "O_NONBLOCK", "pread")),
    *(f"signal.SIG{name}" for name in ("ALRM", "CHLD", "CONT", "HUP", "KILL", "PIPE")),
    *(f"signal.SIG{name}" for name in ("QUIT", "STOP", "USR1", "USR2", "XFSZ")),
}


@pytest.mark.parametrize(
    ("system", "machine", "python"),
    [
        ("linux", "aarch64", "3.14"),
        ("linux", "armv7l", "3.14"),
        ("win32", "ARM64", "3.14"),
        ("linux", "x86_64", "3.15"),
    ],
)
def test_constriction_is_not_required_where_it_has_no_wheels(
    system: str, machine: str, python: str
) -> None:
    requirements = {r.name: r for r in map(Requirement, PROJECT["dependencies"])}
    marker = requirements["constriction"].marker
    assert marker is not None
    assert not marker.evaluate(
        {"sys_platform": system, "platform_machine": machine, "python_version": python}
    )


def test_only_the_system_module_checks_the_operating_system() -> None:
    words = ("sys.platform", "os.name", "fcntl", "geteuid", "madvise", "SIGHUP")
    found = {
        path.relative_to(ROOT).as_posix()
        for package in ("fl_lowrank", "clients", "strategies", "compare")
        for path in sources(package)
        if any(word in path.read_text("utf-8") for word in words)
    }
    assert found == {"fl_lowrank/runtime/system.py"}


def list_names_needed_at_import(node: ast.AST) -> Iterator[str]:
    """Yield the modules and ``module.name`` pairs that importing a file always uses."""
    children = list(ast.iter_child_nodes(node))
    match node:
        case ast.Import():
            yield from (alias.name for alias in node.names)
        case ast.ImportFrom(module=str(module), level=0):
            yield module
            yield from (f"{module}.{alias.name}" for alias in node.names)
        case ast.Attribute(value=ast.Name(id=module)):
            yield f"{module}.{node.attr}"
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            children = [*node.decorator_list, node.args]
        case ast.Lambda():
            children = [node.args]
        case ast.If() | ast.IfExp():  # the condition may check the system
            children = [node.test]
        case ast.Try(handlers=[_, *_]):
            children = []
    for child in children:
        yield from list_names_needed_at_import(child)


def find_posix_names(source: str) -> set[str]:
    words = set(re.findall(r"\w+", source))
    if not any(words.issuperset(name.split(".")) for name in POSIX_ONLY):
        return set()  # without parsing, which is slow
    return POSIX_ONLY.intersection(list_names_needed_at_import(parse(source)))


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import os, resource", {"resource"}),
        ("from os import fork", {"os.fork"}),
        ("@mark(signal.SIGKILL)\ndef test(): import pwd", {"signal.SIGKILL"}),
        ("if sys.platform != 'win32': import fcntl", set()),
    ],
)
def test_posix_names_are_found(source: str, expected: set[str]) -> None:
    assert find_posix_names(source) == expected


def test_every_file_imports_on_windows() -> None:
    """One error during collection stops pytest before it runs any test."""
    folders = (
        "tests benchmarks examples simulations fl_lowrank clients strategies compare"
    )
    found = {
        path.relative_to(ROOT).as_posix(): names
        for folder in folders.split()
        for path in (ROOT / folder).rglob("*.py")
        if ".venv" not in path.relative_to(ROOT).parts
        and (names := find_posix_names(path.read_text("utf-8")))
    }
    assert not found, "use these names inside functions, or pytest.importorskip"
