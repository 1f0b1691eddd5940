"""The tests in docs/guide/testing.md pass in a pytest of their own."""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support.sources import ROOT


def read_examples() -> list[str]:
    page = (ROOT / "docs" / "guide" / "testing.md").read_text("utf-8")
    return re.findall(r"^```python\n(.*?)^```", page, re.DOTALL | re.MULTILINE)


def test_documented_tests_pass(tmp_path: Path) -> None:
    _, code = read_examples()
    (tmp_path / "test_app.py").write_text(code)
    quickstart = (ROOT / "docs" / "guide" / "quickstart.md").read_text("utf-8")
    for name, code in re.findall(
        r"`(\S+)`:\n\n```\w+\n(.*?)```", quickstart, re.DOTALL
    ):
        (tmp_path / name).write_text(code)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--rootdir", str(tmp_path), "."],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-3000:]
    assert "3 passed" in done.stdout
