"""Shared test setup: one PyTorch thread, fixed examples, and no hidden state.

pytest reads this file before it starts its workers, so PyTorch and Flower, which take
seconds to import, are imported where tests run.
"""

import atexit
import gc
import logging
import os
import random
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path

import hypothesis
import pytest

pytest.register_assert_rewrite(
    "tests.support", "tests.deployment", "tests.manual", "tests.releases"
)
pytest_plugins = ["tests.support.installed_wheel", "tests.support.simulation_fixtures"]

# Fixed examples and no time limits, so that only a change in the code can fail a test.
examples = 100 if "CI" in os.environ else 30
hypothesis.settings.register_profile(
    "fixed",
    derandomize=True,
    deadline=None,
    max_examples=examples,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("fixed")

#: On a GPU, PyTorch and its compilers warn of things that we cannot foresee. Such a
#: warning may name a line of ours, so our own warnings are told by their text.
GPU_WARNINGS = (
    "default",
    "error::pytest.PytestWarning",
    r"error:compressor\W",
)


def pytest_configure(config: pytest.Config) -> None:
    """Hide the GPUs from all tests and their processes, unless GPU tests are selected.

    Ordinary tests expect the CPU's numbers, and many run at once.
    """
    if not re.search(r"(?<!not )\bgpu\b", config.getoption("markexpr")):
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
        os.environ.pop("HIP_VISIBLE_DEVICES", None)  # which would take precedence


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Skip helper modules, which have no doctests and take seconds to import."""
    return (
        collection_path.is_file() and not collection_path.match("test_*.py")
    ) or None


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Collect no garbage while modules are imported, and rarely afterwards."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        atexit.unregister(gc.freeze)  # which a worker has, like any subprocess
        atexit.register(gc.unfreeze)  # or libraries would report objects as leaked
        gc.set_threshold(20_000)
        gc.enable()


def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> None:
    """In tests marked ``gpu``, let another package's warning be no error."""
    ignored = [x for x in config.getini("filterwarnings") if x.startswith("ignore")]
    for item in items:
        if item.get_closest_marker("gpu"):
            item.add_marker(pytest.mark.filterwarnings(*GPU_WARNINGS, *ignored))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """With ``--durations N``, also list the N slowest test files."""
    if count := terminalreporter.config.getoption("durations"):
        seconds: Counter[str] = Counter()
        for report in chain.from_iterable(terminalreporter.stats.values()):
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration
        terminalreporter.section(f"slowest files, of {seconds.total():.0f}s in total")
        for path, total in seconds.most_common(count):
            terminalreporter.line(f"{total:.0f}s {path}")


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test that needs a GPU if there is none."""
    if item.get_closest_marker("gpu"):
        import torch

        if not torch.cuda.is_available():
            pytest.skip("needs a CUDA device")


@pytest.fixture(params=["usual shards", "tiny shards"])
def both_shard_sizes(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Run a test a second time, with every array in a shard of its own."""
    from fl_lowrank.model.shards import SHARD_BYTES_VARIABLE

    if request.param == "tiny shards":
        monkeypatch.setenv(SHARD_BYTES_VARIABLE, "16")


@pytest.fixture(scope="module", autouse=True)
def _freeze_existing_objects() -> None:
    """Exclude the tests and the imported modules from garbage collection.

    Flower runs the collector when it converts arrays, which would otherwise take half a
    second each time.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def _one_thread() -> None:
    """Limit PyTorch to one thread, so that test processes can run in parallel."""
    import torch

    torch.set_num_threads(1)


@pytest.fixture(autouse=True)
def _seed_python() -> None:
    """Repeat the samples of plain Flower, and of examples that pass no ``seed``."""
    random.seed(0)


@pytest.fixture(scope="session")
def flowers_log() -> logging.Logger:
    """Return Flower's logger, which Flower sets up when it is imported."""
    import flwr.app

    return logging.getLogger(flwr.__name__)


@pytest.fixture(autouse=True)
def _check_log_settings(flowers_log: logging.Logger) -> Iterator[None]:
    """Fail a test that changes the logger's settings, on which later tests rely."""
    logger = flowers_log
    before = logger.level, logger.disabled, logger.propagate, logger.manager.disable
    yield
    after = logger.level, logger.disabled, logger.propagate, logger.manager.disable
    assert after == before


@pytest.fixture(scope="session", autouse=True)
def _disable_fsync() -> Iterator[None]:
    """Skip ``fsync``, since files of tests need not survive a power failure."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda fd: None)
        yield


@pytest.fixture(scope="session", autouse=True)
def _separate_nested_runs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Give a pytest that a test starts a temporary folder within this run's folder.

    On exit, it would otherwise delete the folders of earlier runs, which can take
    longer than the test may.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTEST_DEBUG_TEMPROOT", str(tmp_path_factory.mktemp("nested")))
        yield


@pytest.fixture(scope="session", autouse=True)
def _empty_dataset_cache(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Hide the user's downloaded datasets, but keep other caches, such as of fonts."""
    from simulations.data.download import cache_folder

    datasets, caches = cache_folder(), tmp_path_factory.mktemp("caches")
    # The user may have no caches, or on Windows no right to create links.
    with suppress(OSError):
        for entry in datasets.parent.iterdir():
            if entry != datasets:
                (caches / entry.name).symlink_to(entry)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(caches))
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
        # At their usual low priority, Ray's workers starve while other tests run.
        patch.setenv("RAY_worker_niceness", "0")
        yield
