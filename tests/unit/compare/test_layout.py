"""The text of a comparison fits the terminal."""

from fl_lowrank.compare.reporting.layout import format_table, wrap_text


def test_columns_that_do_not_fit_continue_below(monkeypatch):
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    rows = [["", "plain", "f16()", "sign()"], ["loss", "1", "2", "3"], ["time", "4"]]
    assert format_table(rows).split("\n\n") == [
        "       plain   f16()\nloss       1       2\ntime       4",
        "       sign()\nloss        3\ntime",
    ]


def test_paragraphs_break_only_at_spaces(monkeypatch):
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert wrap_text("Please raise --num-clients.") == "Please raise\n--num-clients."
