"""The stored runs behind the manual's figures meet the bars that the manual claims.

The first test repeats one stored run with today's code. The others only read
``docs/results``, so they fail when a renewed figure is worse, not when the code is.
"""

from statistics import fmean

import pytest

from benchmarks import accuracy
from benchmarks.manual import (
    comparison,
    cross_device,
    fine_tuning,
    large_training,
    sampled,
    tables,
    training,
)
from benchmarks.manual.catalog import load_results
from benchmarks.manual.fine_tuning import DEFAULT_LINKS, PLAIN_LINKS
from benchmarks.manual.large_training import EMBEDDING, NETWORKS, UNLIMITED_LINKS
from benchmarks.tasks import fleet_tasks, large_tasks
from fl_lowrank.compare.intervals import compute_standard_error


@pytest.mark.ci
@pytest.mark.parametrize("compressed", [False, True])
def test_the_code_reproduces_a_stored_run(compressed: bool) -> None:
    """Machines round differently, so the figures need not be equal."""
    run = {"task": "lr_decay", "seed": 100, "compressed": compressed}
    stored, found = load_results("training"), training.measure(**run)
    expected = stored.average("accuracy", **run)
    assert found["accuracy"] == pytest.approx(expected, abs=accuracy.MAX_TASK_LOSS)
    for link in "up", "down":
        assert found[link] == pytest.approx(stored.average(link, **run), rel=0.05)


def test_the_manual_shows_defaults_within_the_accuracy_bar() -> None:
    gaps = training.list_gaps(load_results("training"))
    assert -fmean(gaps) <= accuracy.MAX_MEAN_LOSS
    assert -min(gaps) <= accuracy.MAX_TASK_LOSS


def test_the_manual_shows_the_compact_preset_within_its_bars() -> None:
    runs, tuning = load_results("comparison"), load_results("pretrained")
    assert runs.average("quality", task="cifar10", **comparison.PLAIN.settings) >= 70.0
    assert fmean(comparison.list_gaps(runs, "cifar10", comparison.COMPACT)) >= -1.0
    assert fine_tuning.compute_delay(tuning, fine_tuning.COMPACT_LINKS) <= 0.5


@pytest.mark.xfail(
    strict=True, reason="the error target of compact allows only 72-fold"
)
def test_the_manual_shows_a_hundredfold_saving_for_compact_fine_tuning() -> None:
    tuning = load_results("pretrained")
    assert fine_tuning.compute_image_ratio(tuning, fine_tuning.COMPACT_LINKS) >= 100.0


@pytest.mark.parametrize("task", fleet_tasks.TASKS)
def test_the_manual_shows_fleets_that_lose_half_a_point_at_most(task):
    results = load_results("cross-device")
    assert fmean(cross_device.list_gaps(results, task, "default")) >= -0.5


def test_the_manual_shows_sampled_clients_that_lose_half_a_point_on_average_at_most():
    assert fmean(sampled.list_mean_gaps(load_results("sampled"), "default")) >= -0.5


@pytest.mark.parametrize("task", tables.FLOAT64_TASKS)
def test_the_manual_shows_that_small_float64_models_keep_their_accuracy(task):
    assert fmean(tables.list_gaps(load_results("tables"), task, "default")) >= -0.5


def test_the_manual_shows_a_bit_limit_that_costs_a_quarter_point_at_most():
    results = load_results("large-training")
    assert fmean(large_training.list_mean_gaps(results)) >= -0.25


@pytest.mark.parametrize("task", large_tasks.TASKS)
def test_the_manual_shows_no_task_that_the_bit_limit_harms(task):
    results = load_results("large-training")
    gaps = large_training.list_gaps(results, task, DEFAULT_LINKS, UNLIMITED_LINKS)
    cost, bar = (fmean(gaps), 2.0) if task == EMBEDDING else (-fmean(gaps), 0.5)
    assert cost <= bar + compute_standard_error(gaps)


@pytest.mark.parametrize("task", NETWORKS)
def test_the_manual_shows_later_updates_that_are_25_times_smaller(task):
    results = load_results("large-training")
    plain = results.average("later_up", task=task, **PLAIN_LINKS)
    assert plain >= 25.0 * results.average("later_up", task=task, **DEFAULT_LINKS)
