"""Helpers for tests in which Flower has lost one of its private names."""

import inspect
import re
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from types import ModuleType

from fl_lowrank.flower.compatibility import LAST_TESTED, warn_missing
from tests.support.small_runs import logged


def renamed_in_source(module: str, old: str, new: str) -> ModuleType:
    """Return a copy of a module, compiled from its source with one name replaced."""
    source = inspect.getsource(import_module(module))
    source, count = re.subn(rf"\b{old}\b", new, source)
    assert count, f"{module} does not use {old}"
    copy = ModuleType(module)
    exec(compile(source, module, "exec"), vars(copy))
    return copy


@contextmanager
def expect_one_warning(name: str) -> Iterator[None]:
    """Check that the block logs one warning, with ``name`` and the last good Flower."""
    warn_missing.cache_clear()
    with logged() as lines:
        yield
    assert len(lines) == 1, lines
    assert name in lines[0]
    assert f"flwr=={LAST_TESTED}" in lines[0]
