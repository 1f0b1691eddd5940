"""What every test shares: one thread for torch, fixed examples, when slow tests run.

pytest reads this file before it starts its workers, so PyTorch and Flower, which take
seconds to import, are imported where tests run.
"""

from __future__ import annotations

import gc
import logging
import math
import os
import time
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
FIRST_SLOW = pytest.StashKey[float]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--slow-for",
        type=float,
        default=math.inf,
        metavar="SECONDS",
        help="start slow tests for so long; the others are skipped, by name",
    )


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
    """Let slow tests come last, each file in its turn: time may end before they do.

    Behind them stand those that take minutes, as ``slow(minutes=5)`` says. Slow too are
    the cases of a test marked ``sampled``, but for one in `SAMPLED`. These come first,
    since each takes little time.
    """
    cases: Counter[tuple[pytest.Item | None, str]] = Counter()
    for item in items:
        if item.get_closest_marker("sampled"):
            if cases[item.parent, item.originalname] % SAMPLED:
                item.add_marker(pytest.mark.slow)
            cases[item.parent, item.originalname] += 1
    turns: Counter[Path] = Counter()

    def turn(item: pytest.Item) -> tuple[float, int]:
        if not item.get_closest_marker("slow"):
            return 0.0, 0
        if item.get_closest_marker("sampled"):
            return 0.0, 1
        turns[item.path] += 1
        return _seconds(item), 1 + turns[item.path]

    items.sort(key=turn)


def _seconds(item: pytest.Item) -> float:
    """Give the time that a slow test is marked with; 0 if it takes seconds."""
    marks = item.iter_markers("slow")
    return 60.0 * max(mark.kwargs.get("minutes", 0) for mark in marks)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip what needs a GPU that is not there, or time that is over."""
    if item.get_closest_marker("gpu"):
        import torch

        if not torch.cuda.is_available():
            pytest.skip("needs a CUDA device")
    if item.get_closest_marker("slow"):
        allowed = item.config.getoption("slow_for")
        begin = item.config.stash.setdefault(FIRST_SLOW, time.monotonic())
        if time.monotonic() - begin + _seconds(item) > allowed:
            pytest.skip(f"no time left for {item.nodeid}")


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
    """Stop Ray from querying cloud metadata servers when a test starts a cluster.

    Ray does so even without usage statistics, unless the home folder holds a cluster
    config. Tests therefore get a home with that file and links to the real entries.
    """
    home, config = tmp_path_factory.mktemp("home"), "ray_bootstrap_config.yaml"
    (home / config).write_text("{}", encoding="utf-8")
    with pytest.MonkeyPatch.context() as patch:
        if os.name == "posix":  # the only systems on which tests start Ray
            for entry in Path.home().glob("*"):
                if entry.name != config:
                    (home / entry.name).symlink_to(entry)
            patch.setenv("HOME", str(home))
        yield
