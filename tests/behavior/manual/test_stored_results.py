"""The stored runs behind the manual's figures can be repeated, and are judged."""

import pytest

from benchmarks import accuracy
from benchmarks.manual import bars, training
from benchmarks.manual.catalog import load_results


@pytest.mark.parametrize("compressed", [False, True])
def test_the_code_reproduces_a_stored_run(compressed: bool) -> None:
    """Machines round differently, so the figures need not be equal."""
    run = {"task": "lr_decay", "seed": 100, "compressed": compressed}
    stored, found = load_results("training"), training.measure(**run)
    expected = stored.average("accuracy", **run)
    assert found["accuracy"] == pytest.approx(expected, abs=accuracy.MAX_TASK_LOSS)
    for link in "up", "down":
        assert found[link] == pytest.approx(stored.average(link, **run), rel=0.05)


@pytest.mark.parametrize(("gap", "is_missed"), [(-0.9, False), (-1.1, True)])
def test_the_command_names_a_task_that_loses_over_a_point(
    gap, is_missed, monkeypatch, capsys
):
    monkeypatch.setattr(training, "list_gaps", lambda _: [gap, 0.0, 0.0])
    assert bars.report_missed_bars() == is_missed
    assert ("at most 1, found 1.1" in capsys.readouterr().out) == is_missed
