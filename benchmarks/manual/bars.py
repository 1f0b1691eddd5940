"""The bars that the stored runs must meet, since the manual claims them."""

from collections.abc import Iterator
from statistics import fmean
from typing import NamedTuple

from fl_lowrank.compare.intervals import compute_standard_error

from .. import accuracy
from ..tasks import fleet_tasks, large_tasks
from . import (
    comparison,
    cross_device,
    fine_tuning,
    large_training,
    sampled,
    tables,
    training,
)
from .catalog import load_results
from .fine_tuning import COMPACT_LINKS, DEFAULT_LINKS, PLAIN_LINKS


class Bar(NamedTuple):
    """A figure and its limit. A goal is known to be missed, so it fails no command."""

    name: str
    found: float
    limit: float
    is_lower_limit: bool = False
    is_goal: bool = False

    @property
    def is_met(self) -> bool:
        """Whether the figure is within its limit."""
        if self.is_lower_limit:
            return self.found >= self.limit
        return self.found <= self.limit


def report_missed_bars() -> bool:
    """Print each missed bar and goal; return whether a bar is among them."""
    bars = *_list_default_bars(), *_list_compact_bars(), *_list_bit_limit_bars()
    missed = [bar for bar in bars if not bar.is_met]
    for bar in missed:
        print(
            f"Missed {'goal' if bar.is_goal else 'bar'}: {bar.name}: expected at "
            f"{'least' if bar.is_lower_limit else 'most'} {bar.limit:.3g}, "
            f"found {bar.found:.3g}."
        )
    return any(not bar.is_goal for bar in missed)


def _list_default_bars() -> Iterator[Bar]:
    gaps = training.list_gaps(load_results("training"))
    yield Bar("mean points lost in training", -fmean(gaps), accuracy.MAX_MEAN_LOSS)
    yield Bar("most points lost in training", -min(gaps), accuracy.MAX_TASK_LOSS)
    gaps = sampled.list_mean_gaps(load_results("sampled"), "default")
    yield Bar("mean points lost with sampled clients", -fmean(gaps), 0.5)
    for task in fleet_tasks.TASKS:
        gaps = cross_device.list_gaps(load_results("cross-device"), task, "default")
        yield Bar(f"points lost in {task}", -fmean(gaps), 0.5)
    for task in tables.FLOAT64_TASKS:
        gaps = tables.list_gaps(load_results("tables"), task, "default")
        yield Bar(f"points lost in {task}", -fmean(gaps), 0.5)


def _list_compact_bars() -> Iterator[Bar]:
    runs, tuning = load_results("comparison"), load_results("pretrained")
    plain = runs.average("quality", task="cifar10", **comparison.PLAIN.settings)
    yield Bar("plain Flower's accuracy on cifar10", plain, 70.0, is_lower_limit=True)
    gaps = comparison.list_gaps(runs, "cifar10", comparison.COMPACT)
    yield Bar("points that compact loses on cifar10", -fmean(gaps), 1.0)
    delay = fine_tuning.compute_delay(tuning, COMPACT_LINKS)
    yield Bar("rounds that compact lags in fine-tuning", delay, 0.5)
    ratio = fine_tuning.compute_image_ratio(tuning, COMPACT_LINKS)
    name = "ratio of compact in fine-tuning"
    yield Bar(name, ratio, 100.0, is_lower_limit=True, is_goal=True)


def _list_bit_limit_bars() -> Iterator[Bar]:
    runs, unlimited = load_results("large-training"), large_training.UNLIMITED_LINKS
    gaps = large_training.list_mean_gaps(runs)
    yield Bar("mean points that the bit limit costs", -fmean(gaps), 0.25)
    for task in large_tasks.TASKS:
        gaps = large_training.list_gaps(runs, task, DEFAULT_LINKS, unlimited)
        is_loss = task == large_training.EMBEDDING
        cost, limit = (fmean(gaps), 2.0) if is_loss else (-fmean(gaps), 0.5)
        limit += compute_standard_error(gaps)
        yield Bar(f"cost of the bit limit in {task}", cost, limit)
    for task in large_training.NETWORKS:
        plain, ours = (
            runs.average("later_up", task=task, **links)
            for links in (PLAIN_LINKS, DEFAULT_LINKS)
        )
        name = f"ratio of later updates in {task}"
        yield Bar(name, plain / ours, 25.0, is_lower_limit=True)
