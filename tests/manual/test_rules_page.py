"""The table of rules in the manual matches the source."""

from fl_lowrank.plan.rules import Reason
from tests.manual.rules_page import PAGE, render


def test_the_table_of_rules_is_up_to_date() -> None:
    page = PAGE.read_text(encoding="utf-8")
    assert page == render(), "run python -m tests.manual.rules_page"
    assert all(page.count(f"\n| `{reason}`") == 1 for reason in Reason)
