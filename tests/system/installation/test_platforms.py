"""The requirements resolve on other platforms, and training works without POSIX."""

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from tests.support.sources import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]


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
