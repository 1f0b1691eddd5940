"""The measured figures for the papers' claims are stored, and shown in the manual."""

import math
from pathlib import Path

import pytest

from simulations.main import PAPERS
from simulations.papers.main import PUBLISHED, published_table
from simulations.papers.measured import Measured, NotMeasured
from simulations.papers.studies import STUDIES
from simulations.papers.table import with_tables


def test_figures_round_trip_through_the_file(tmp_path: Path) -> None:
    path = tmp_path / "new" / "figures.json"
    Measured(path).add("one", lambda: {"rounds": [3.0, math.inf]})
    found = Measured(path)
    assert "one" in found
    assert found.sample("one", "rounds").values == (3.0, math.inf)
    with pytest.raises(NotMeasured, match="two: rounds"):
        found.sample("two", "rounds")


def test_the_manual_shows_the_published_figures() -> None:
    text = (PUBLISHED.parent / "papers.md").read_text(encoding="utf-8")
    assert "<!-- claims:" in text
    assert with_tables(text, published_table) == text, (
        "regenerate the tables with fl-lowrank simulate papers --write docs/papers.md"
    )


def test_command_lists_all_papers() -> None:
    assert {*PAPERS, "moments"} == set(STUDIES)
