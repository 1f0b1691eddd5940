"""docs/reference/settings.md is up to date, and covers every setting and metric."""

from collections.abc import Callable
from typing import Any

import pytest

from fl_lowrank.strategies import Ledger
from tests.manual.settings_page import DOCUMENTED, PAGE, entries, parameters, render


def test_the_page_matches_the_docstrings() -> None:
    assert PAGE.read_text(encoding="utf-8") == render(), (
        "regenerate the page with python -m tests.manual.settings_page"
    )


@pytest.mark.parametrize("function", DOCUMENTED, ids=lambda f: f.__qualname__)
def test_every_parameter_is_documented(function: Callable[..., Any]) -> None:
    documented = {n for entry in entries(function, "Parameters") for n in entry.names}
    assert documented == set(parameters(function)) - {"self"}


def test_every_metric_is_documented() -> None:
    ledger = Ledger()
    ledger.add_error(1, 0.1)
    ledger.add_moments(1, "up")
    ledger.add_moments(1, "down")
    documented = {n for entry in entries(Ledger.round, "Returns") for n in entry.names}
    assert documented == set(ledger.round(1))
