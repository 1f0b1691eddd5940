"""Run the tests that depend on Flower with its oldest supported and newest release.

Runs on Ray with these releases are in ``scenarios/settings/test_ray.py`` (oldest)
and ``test_wheel.py`` (newest).
"""

import os
import subprocess
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.version import Version

from tests.other_flower import ROOT, Which, oldest_version, python_with

FLOWER_TESTS = (
    "tests/test_flower_internals.py",
    "tests/clients/test_compression.py",
    "tests/fl_lowrank/flower/test_chunks.py",
    "tests/scenarios/settings/test_small_objects.py",
    "tests/legacy/test_secure_aggregation.py",
    "tests/strategies/nodes",
    "tests/strategies/running/test_loop.py",
    "tests/strategies/test_compressed.py",
    "tests/strategies/inner/test_traits.py",
)


def python_of(which: Which) -> Path:
    python = python_with(which)
    if python is None:
        pytest.skip("`make slow` makes the environment")
    return python


@pytest.mark.slow
@pytest.mark.parametrize("which", ["oldest", "newest"])
def test_environments_have_the_expected_flower_versions(which: Which) -> None:
    code = "from importlib.metadata import version; print(version('flwr'))"
    found = Version(subprocess.check_output([python_of(which), "-c", code], text=True))
    assert (found == oldest_version()) == (which == "oldest")
    assert found >= Version(version("flwr")) or which == "oldest"


@pytest.mark.slow
@pytest.mark.parametrize("which", ["oldest", "newest"])
def test_flower_dependent_tests_pass(which: Which) -> None:
    # Do not treat the warnings of unpinned Flower releases as errors.
    options = ["-q", "--show-capture=no", "-p", "no:cacheprovider", "-W", "default"]
    done = subprocess.run(
        [python_of(which), "-m", "pytest", *options, *FLOWER_TESTS],
        cwd=ROOT,
        env={k: v for k, v in os.environ.items() if not k.startswith("PYTEST_")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-1000:]
