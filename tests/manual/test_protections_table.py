"""The table of protections in the manual matches the presets."""

from tests.manual.protections_table import PAGE, render


def test_the_table_of_protections_is_up_to_date():
    page = PAGE.read_text(encoding="utf-8")
    assert "| `precise` |" in page
    assert page == render(), "run python -m tests.manual.protections_table"
