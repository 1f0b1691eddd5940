"""The benchmarks' tasks declare the traits that their runs show."""

from dataclasses import replace

import pytest

from benchmarks import accuracy
from fl_lowrank.strategies.precision.policy import PrecisionPolicy


@pytest.mark.parametrize("name", [x for x, task in accuracy.TASKS.items() if task.run])
def test_a_method_shows_the_traits_that_its_task_declares(name, monkeypatch):
    observe, seen = PrecisionPolicy.observe_model, []

    def record(*arguments):
        seen.append(observe(*arguments))
        return seen[-1]

    monkeypatch.setattr(PrecisionPolicy, "observe_model", record)
    task = accuracy.TASKS[name]
    accuracy.run_task(replace(task, num_rounds=6), 0, {})
    assert seen[-1] == task.observed
