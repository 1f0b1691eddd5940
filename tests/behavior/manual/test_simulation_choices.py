"""docs/reference/simulations.md names every choice of ``fl-lowrank simulate``."""

from tests.manual.simulation_choices import PAGE, render


def test_the_page_lists_the_present_choices() -> None:
    assert PAGE.read_text(encoding="utf-8") == render(), (
        "regenerate the page with python -m tests.manual.simulation_choices"
    )
