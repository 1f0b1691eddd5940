"""``compare --uplink-bytes`` with an imported compressor, in real processes."""

import csv
import io
import subprocess
import sys

import pytest

from tests.support.compared_folders import write_app

OWN = """
from dataclasses import dataclass
from typing import ClassVar
from fl_lowrank import TopK

@dataclass(frozen=True)
class Mine(TopK):
    name: ClassVar[str] = "mine"
"""


def test_an_imported_compressor_is_fitted_until_its_file_is_another(
    tmp_path, tmp_path_factory, monkeypatch
):
    write_app(tmp_path)
    monkeypatch.chdir(tmp_path)

    def run(path):
        path.write_text(OWN)
        flags = "--clients 2 --no-control --out report --uplink-bytes 2kB --format csv"
        command = [sys.executable, "-m", "fl_lowrank", "compare", *flags.split()]
        command += "--import", path, "--uplink", "mine(fraction=?)"
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        _, row = csv.DictReader(io.StringIO(done.stdout))
        assert float(row["message_bytes"]) == pytest.approx(2000, rel=0.05)
        return done.stderr

    first, second = (tmp_path_factory.mktemp("own") / "mine.py" for _ in range(2))
    run(first)
    assert "Reusing 3 finished runs" in run(first)
    assert "Reusing 2 finished runs" in run(second)
