"""The commands of ``make soak`` run in processes of their own."""

import subprocess
import sys

import pytest

from tests.support.sources import ROOT


@pytest.mark.parametrize(
    ("module", "summary"),
    [
        ("tests.generated", "1 federations"),
        ("tests.generated.secure", "secure federations: 1"),
    ],
)
def test_the_command_checks_a_federation(module: str, summary: str) -> None:
    result = subprocess.run(
        [sys.executable, "-m", module, "--count", "1", "--seed", "one"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert summary in result.stdout.splitlines()
