"""The benchmark of the precise preset: its tasks, and how it judges the goal."""

from dataclasses import replace

import pytest

from benchmarks import accuracy
from benchmarks.manual import precise
from benchmarks.manual.results import Results
from benchmarks.tasks import sensitive_tasks


@pytest.mark.parametrize(
    ("task", "score", "size", "is_met"),
    [
        ("lora", 49.8, 25.0, True),
        ("lora", 49.6, 25.0, False),
        ("lora", 50.0, 26.0, False),
        ("codebook", 50.7, 25.0, True),
        ("codebook", 50.8, 25.0, False),
    ],
)
def test_the_goal_limits_the_loss_and_the_bytes(task, score, size, is_met, tmp_path):
    figures = {
        "plain": (50.0, 100.0),
        "control": (50.0, 75.0),
        "precise": (score, size),
    }
    runs = [{"task": task, "method": method, "seed": 0} for method in figures]
    results = Results(tmp_path / "runs.json", replace(precise.PRECISE, runs=runs))
    for run, (score, size) in zip(runs, figures.values(), strict=True):
        results.add(run, {"score": score, "up": size, "down": size}, 0.0)
    assert precise.meets_goal(results, task) == is_met


def test_the_codebook_learns():
    task = replace(sensitive_tasks.TASKS["codebook"], evaluated_rounds=1)
    first, later = (
        accuracy.run_task(replace(task, num_rounds=n), 0, None).accuracy for n in (1, 4)
    )
    assert later < 0.8 * first


def test_only_adapters_are_exchanged():
    model = sensitive_tasks.AdaptedLinear(sensitive_tasks.build_mlp(20, 30)[-1])
    assert list(model.state_dict()) == ["down.weight", "up.weight"]
    assert len(list(model.parameters())) == 2
