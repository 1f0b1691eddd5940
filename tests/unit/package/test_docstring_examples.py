"""The examples in the docstrings of `clients` and `strategies` run.

pytest's own collection of doctests would load a second copy of each module, under the
name of its folder.
"""

import doctest
import importlib

import pytest

from tests.support.sources import ROOT

MODULES = [
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
    for package in ("clients", "strategies")
    for path in sorted((ROOT / package).rglob("*.py"))
    if ">>> " in path.read_text("utf-8")
]


@pytest.mark.parametrize("name", MODULES)
def test_examples_give_the_printed_results(name):
    module = importlib.import_module(f"fl_lowrank.{name}")
    results = doctest.testmod(module, optionflags=doctest.ELLIPSIS)
    assert results.attempted
    assert not results.failed
