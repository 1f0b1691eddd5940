"""The line of progress, on a terminal and in a log."""

import io
import os
import re
import sys

import pytest

from fl_lowrank.compare.running.progress import Progress

TITLE = "Run 1 of 2, [bold]: "
NOTICE = f"Still running [/x] :smile: {'word ' * 40}."


def show_run(monkeypatch, *, is_terminal, has_failed):
    output = io.StringIO()
    output.isatty = lambda: is_terminal
    monkeypatch.setattr(sys, "stderr", output)
    monkeypatch.setattr(os, "environ", {"TERM": "xterm", "COLUMNS": "80"})
    with Progress(TITLE) as progress:
        progress.show_status("round 3")
        progress.show_notice(f"{NOTICE}\n")
    progress.finish(has_failed=has_failed)
    assert sys.stderr is output
    return output.getvalue()


@pytest.mark.parametrize(("has_failed", "end"), [(False, r"\d+ s"), (True, "failed")])
def test_a_log_gets_the_start_the_notices_and_the_outcome(has_failed, end, monkeypatch):
    shown = show_run(monkeypatch, is_terminal=False, has_failed=has_failed)
    start, notice, *_, outcome = shown.splitlines()
    assert (start, notice) == (f"{TITLE}started", NOTICE)
    assert re.fullmatch(re.escape(TITLE) + end, outcome)


def test_a_terminal_shows_the_status_until_the_outcome_replaces_it(monkeypatch):
    shown = show_run(monkeypatch, is_terminal=True, has_failed=True)
    assert f"{TITLE}round 3" in shown
    assert NOTICE in shown
    assert shown.endswith(f"\x1b[2K{TITLE}failed\n")
