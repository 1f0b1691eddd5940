"""The API reference has every name that its modules export."""

import importlib
import re
from pathlib import Path

REFERENCE = Path(__file__).parents[2] / "docs" / "reference"


def test_sphinx_finds_the_names_that_are_imported_on_use():
    """Sphinx omits an exported name without a warning if ``dir()`` lacks it."""
    pages = "".join(path.read_text("utf-8") for path in REFERENCE.glob("*.rst"))
    names = re.findall(r"automodule:: (\S+)", pages)
    assert "fl_lowrank.strategies" in names
    for module in map(importlib.import_module, names):
        assert set(getattr(module, "__all__", ())) <= set(dir(module)), module.__name__
