"""The stored runs of the large tasks justify the default uplink's bit limit."""

from dataclasses import replace
from statistics import fmean

import pytest

from benchmarks.large_tasks import TASKS
from benchmarks.manual import large_training
from benchmarks.manual.catalog import load_results
from benchmarks.manual.fine_tuning import DEFAULT_LINKS, PLAIN_LINKS
from benchmarks.manual.large_training import EMBEDDING, NETWORKS, UNLIMITED_LINKS
from fl_lowrank.compare.effect import compute_standard_error


@pytest.fixture
def results():
    return load_results("large-training")


def test_the_limit_costs_at_most_a_quarter_point_on_average(results):
    assert fmean(large_training.list_mean_gaps(results)) >= -0.25


@pytest.mark.parametrize("task", TASKS)
def test_no_task_loses_much_beyond_its_standard_error(results, task):
    gaps = large_training.list_gaps(results, task, DEFAULT_LINKS, UNLIMITED_LINKS)
    cost, bar = (fmean(gaps), 2.0) if task == EMBEDDING else (-fmean(gaps), 0.5)
    assert cost <= bar + compute_standard_error(gaps)


@pytest.mark.parametrize("task", NETWORKS)
def test_later_updates_are_25_times_smaller(results, task):
    plain = results.average("later_up", task=task, **PLAIN_LINKS)
    assert plain >= 25.0 * results.average("later_up", task=task, **DEFAULT_LINKS)


def test_a_run_counts_first_and_later_rounds_apart(monkeypatch):
    short = replace(TASKS[EMBEDDING], num_samples=3000, num_rounds=3, local_steps=1)
    monkeypatch.setitem(TASKS, EMBEDDING, short)
    figures = large_training.measure(EMBEDDING, 0, **PLAIN_LINKS)
    assert figures["first_down"] == pytest.approx(3 * 4 * 2**20, rel=0.01)
    assert figures["later_up"] == pytest.approx(2 * figures["first_up"], rel=0.01)
