"""What every test shares: one thread for torch, fixed examples, when slow tests run.

pytest reads this file before it starts its workers, so PyTorch and Flower, which take
seconds to import, are imported where tests run.
"""

from __future__ import annotations

import gc
import logging
import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import hypothesis
import pytest

# The same examples each time: CI fails for a change alone. The machine may be busy.
examples = 100 if "CI" in os.environ else 30
hypothesis.settings.register_profile(
    "fixed", derandomize=True, deadline=None, max_examples=examples
)
hypothesis.settings.load_profile("fixed")

#: Prime, so that the cases differ in each of several parameters.
SAMPLED = 7


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Import no helper to look for doctests, which only the package has."""
    is_helper = collection_path.is_file() and not collection_path.match("test_*.py")
    return is_helper or None


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Import all tests without looking for garbage, which takes a sixth of the time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # before pytest leaves out what is slow
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark all but one in `SAMPLED` cases of ``sampled`` tests as slow, and sort.

    Tests marked as in ``slow(minutes=5)`` run first, so that no worker is still busy
    with one when the others finish. The rest keep their order, and so share fixtures.
    """
    cases: Counter[tuple[pytest.Item | None, str]] = Counter()
    for item in items:
        if item.get_closest_marker("sampled"):
            if cases[item.parent, item.originalname] % SAMPLED:
                item.add_marker(pytest.mark.slow)
            cases[item.parent, item.originalname] += 1
    items.sort(key=_minutes, reverse=True)


def _minutes(item: pytest.Item) -> float:
    """Return the duration that a slow test is marked with; 0 if it takes seconds."""
    marks = item.iter_markers("slow")
    return max((mark.kwargs.get("minutes", 0) for mark in marks), default=0)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test that needs a GPU if there is none."""
    if item.get_closest_marker("gpu"):
        import torch

        if not torch.cuda.is_available():
            pytest.skip("needs a CUDA device")


@pytest.fixture(scope="module", autouse=True)
def _freeze_what_is_there() -> None:
    """Leave tests and what earlier ones imported out of the collector's rounds.

    Flower collects garbage with arrays that it converts, which would take half a
    second of each of them.
    """
    gc.collect()
    gc.freeze()


def pytest_sessionfinish() -> None:
    """Let the interpreter clean up: libraries would print what is left."""
    gc.unfreeze()


@pytest.fixture(scope="session", autouse=True)
def _one_thread() -> None:
    """Let several processes test side by side."""
    import torch

    torch.set_num_threads(1)


@pytest.fixture(scope="session")
def flowers_log() -> logging.Logger:
    """Give Flower's log, which Flower sets up when it is imported."""
    import flwr.app

    return logging.getLogger(flwr.__name__)


@pytest.fixture(autouse=True)
def _leave_the_log(flowers_log: logging.Logger) -> Iterator[None]:
    """Fail the test that leaves the log quieter: later ones that read it would fail."""
    logger = flowers_log
    before = logger.level, logger.disabled, logger.propagate, logger.manager.disable
    yield
    after = logger.level, logger.disabled, logger.propagate, logger.manager.disable
    assert after == before


@pytest.fixture(scope="session", autouse=True)
def _sync_nothing() -> Iterator[None]:
    """Wait for no disk: files need not outlast the machine."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda fd: None)
        yield


@pytest.fixture(scope="session", autouse=True)
def _keep_ray_local(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Protect the tests that start Ray themselves, instead of through the runner."""
    from simulations.runner.local_ray import NO_REPORTS, THIS_MACHINE_ONLY, make_home

    home = tmp_path_factory.mktemp("ray") / "home"
    make_home(home)
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {
            "HOME": str(home),
            **NO_REPORTS,
            **THIS_MACHINE_ONLY,
        }.items():
            patch.setenv(name, value)
        # At their usual low priority, Ray's workers starve beside other tests.
        patch.setenv("RAY_worker_niceness", "0")
        yield
