"""Run the tests that depend on Flower with its newest release.

``test_wheel.py`` runs that release on Ray.
"""

import os
import subprocess

import pytest

from tests.other_flower import ROOT, find_newest_python

FLOWER_TESTS = (
    "tests/unit/package/test_flower_internals.py",
    "tests/unit/clients/test_compression.py",
    "tests/unit/fl_lowrank/flower/test_chunks.py",
    "tests/behavior/deployment/test_small_objects.py",
    "tests/behavior/secure_aggregation/test_secure_aggregation.py",
    "tests/unit/strategies/nodes",
    *(f"tests/behavior/deployment/test_{x}.py" for x in ("polling", "waiting")),
    "tests/unit/strategies/running/test_loop.py",
    "tests/unit/strategies/test_compressed.py",
    "tests/behavior/strategies/test_flowers_strategies.py",
)


def test_flower_dependent_tests_pass(tmp_path) -> None:
    python = find_newest_python()
    if python is None:
        pytest.skip("`make system` makes the environment")
    # Do not treat the warnings of unpinned Flower releases as errors.
    options = ["-q", "--show-capture=no", "-p", "no:cacheprovider", "-W", "default"]
    done = subprocess.run(
        [python, "-m", "pytest", *options, "--basetemp", tmp_path, *FLOWER_TESTS],
        cwd=ROOT,
        env={k: v for k, v in os.environ.items() if not k.startswith("PYTEST_")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-1000:]
