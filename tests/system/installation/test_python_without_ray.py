"""The wheel works on Python 3.15, for which Ray and constriction have no builds."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from uv import find_uv_bin

from tests.support.compared_folders import write_app
from tests.support.sources import ROOT

pytestmark = pytest.mark.network


def install_wheel(wheel: Path, folder: Path) -> Path:
    """Install the wheel and its requirements on Python 3.15; return that Python."""
    uv = find_uv_bin()
    done = subprocess.run(
        [uv, "venv", "--python", "3.15", folder], capture_output=True, text=True
    )
    if done.returncode:
        pytest.skip(f"needs Python 3.15: {done.stderr}")
    options = ["--quiet", "--python", folder, "-c", ROOT / "constraints.txt"]
    subprocess.run(
        [uv, "pip", "install", *options, f"{wheel}[simulations]"], check=True
    )
    return folder / ("Scripts" if os.name == "nt" else "bin") / "python"


def run(folder: Path, *command: object) -> str:
    """Run a command outside the clone, and return its output."""
    done = subprocess.run(
        list(map(str, command)),
        cwd=folder,
        env={k: v for k, v in os.environ.items() if k != "PYTHONPATH"},
        capture_output=True,
        encoding="utf-8",
    )
    assert done.returncode == 0, done.stdout + done.stderr[-3000:]
    return done.stdout


@pytest.mark.timeout(1800)
def test_the_wheel_trains_compares_and_simulates(wheel: Path, tmp_path: Path) -> None:
    python = install_wheel(wheel, tmp_path / "environment")
    script = ROOT / "tests" / "support" / "portable_run.py"
    train = f"import runpy, sys; runpy.run_path({str(script)!r})['main'](sys.argv[1])"
    expected = json.loads(run(tmp_path, sys.executable, "-c", train, tmp_path / "a"))
    found = json.loads(run(tmp_path, python, "-c", train, tmp_path / "b"))
    assert found["model"] == expected["model"]
    assert found["python_coder_calls"] > 0

    command = python.with_name("fl-lowrank")
    write_app(tmp_path / "app")
    options = "--presets default --tolerance loss=0.1 --clients 3 --json"
    compared = json.loads(run(tmp_path / "app", command, "compare", *options.split()))
    assert compared["effects"]["default"]["ratio"] > 3

    options = "--num-clients 2 --num-rounds 2 --train-samples 100"
    assert "round 2/2" in run(tmp_path, command, "simulate", *options.split())
