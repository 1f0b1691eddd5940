"""The reference has every name that its modules export, and every reason."""

import importlib
import re

from fl_lowrank.plan.rules import Reason
from tests.manual import reasons_page
from tests.support.sources import ROOT

REFERENCE = ROOT / "docs" / "reference"


def test_sphinx_finds_the_names_that_are_imported_on_use():
    """Sphinx omits an exported name without a warning if ``dir()`` lacks it."""
    pages = "".join(path.read_text("utf-8") for path in REFERENCE.glob("*.rst"))
    names = re.findall(r"automodule:: (\S+)", pages)
    assert "fl_lowrank.strategies" in names
    for module in map(importlib.import_module, names):
        assert set(getattr(module, "__all__", ())) <= set(dir(module)), module.__name__


def test_the_page_of_reasons_matches_the_rules():
    assert reasons_page.PAGE.read_text("utf-8") == reasons_page.render(), (
        "regenerate the page with python -m tests.manual.reasons_page"
    )


def test_each_reason_of_the_ledger_is_listed_once():
    listed = re.findall(r"^\| `([\w-]+)`", reasons_page.render(), re.MULTILINE)
    assert sorted(listed) == sorted(Reason)
