"""The top level of ``benchmarks`` has the commands that its README lists."""

import re

from tests.support.sources import ROOT

FOLDER = ROOT / "benchmarks"


def test_each_module_is_a_listed_command():
    readme = (FOLDER / "README.md").read_text("utf-8")
    listed = re.findall(r"^\| `(\w+)` ", readme, re.MULTILINE)
    assert {path.stem for path in FOLDER.glob("[a-z]*.py")} == {*listed, "federation"}
    for name in listed:
        assert '__name__ == "__main__"' in (FOLDER / f"{name}.py").read_text("utf-8")
