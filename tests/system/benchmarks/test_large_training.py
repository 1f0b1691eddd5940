"""The benchmark of the large tasks."""

from dataclasses import replace

import pytest

from benchmarks.manual import large_training
from benchmarks.manual.fine_tuning import PLAIN_LINKS
from benchmarks.manual.large_training import EMBEDDING
from benchmarks.tasks.large_tasks import TASKS


def test_a_run_counts_first_and_later_rounds_apart(monkeypatch):
    short = replace(TASKS[EMBEDDING], num_samples=3000, num_rounds=3, local_steps=1)
    monkeypatch.setitem(TASKS, EMBEDDING, short)
    figures = large_training.measure(EMBEDDING, 0, **PLAIN_LINKS)
    assert figures["first_down"] == pytest.approx(3 * 4 * 2**20, rel=0.01)
    assert figures["later_up"] == pytest.approx(2 * figures["first_up"], rel=0.01)
