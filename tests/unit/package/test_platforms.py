"""The package installs and runs on other platforms than x86-64 Linux."""

import ast
import json
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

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


@pytest.mark.slow
@pytest.mark.network
@pytest.mark.parametrize("python", ["3.14", "3.15"])
@pytest.mark.parametrize(
    ("platform", "has_constriction"),
    [
        ("aarch64-manylinux_2_28", False),
        ("x86_64-manylinux_2_28", True),
        ("aarch64-apple-darwin", True),
        ("x86_64-pc-windows-msvc", True),
    ],
)
def test_requirements_resolve_to_wheels(
    platform: str, has_constriction: bool, python: str
) -> None:
    uv = pytest.importorskip("uv").find_uv_bin()
    assert python in SpecifierSet(PROJECT["requires-python"])
    done = subprocess.run(
        [
            *(uv, "pip", "compile", "-", "--quiet", "--no-header", "--no-annotate"),
            *("--only-binary", ":all:", "--python", sys.executable),
            *("--python-platform", platform, "--python-version", python),
        ],
        input="\n".join(PROJECT["dependencies"]),
        env=os.environ | {"MACOSX_DEPLOYMENT_TARGET": "14.0", "UV_HTTP_RETRIES": "1"},
        capture_output=True,
        encoding="utf-8",
    )
    if "Failed to fetch" in done.stderr:
        pytest.skip("the package index is unreachable")
    assert done.returncode == 0, done.stderr
    names = {Requirement(line).name for line in done.stdout.splitlines()}
    assert {"flwr", "torch", "filelock", "zlib-ng"} <= names
    assert ("constriction" in names) == (has_constriction and python == "3.14")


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


def train(folder: Path, missing: list[str]) -> tuple[dict[str, object], str]:
    """Train in a process that lacks some modules; return its summary and its log."""
    code = f"""
import sys
import filelock, torch, flwr.clientapp, flwr.serverapp.strategy  # they support Windows
sys.modules.update(dict.fromkeys({missing}))
from tests.support.portable_run import main
main({str(folder)!r})
"""
    done = subprocess.run(
        [sys.executable, "-X", "warn_default_encoding", "-c", code],
        cwd=ROOT,
        env=os.environ | {"PYTHONIOENCODING": "cp1252"},
        capture_output=True,
        encoding="cp1252",
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout), done.stderr


@pytest.mark.slow
def test_training_without_fcntl_and_constriction_in_cp1252(tmp_path: Path) -> None:
    expected, _ = train(tmp_path / "complete", [])
    found, log = train(tmp_path / "reduced", ["fcntl", "constriction"])
    assert found.pop("python_coder_calls")
    expected.pop("python_coder_calls")
    assert found == expected
    assert found["state_files"] == 6  # residual, reference and model of two clients
    assert "\\u251c\\u2500\\u2500> Uplink" in log
    assert "Logging error" not in log
    assert "WARNING" not in log
    warnings = [line for line in log.splitlines() if "EncodingWarning" in line]
    assert not [line for line in warnings if "site-packages" not in line]
