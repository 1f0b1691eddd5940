"""Helpers for tests in which Flower has lost one of its private names."""

import inspect
import re
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from types import FunctionType, ModuleType
from uuid import uuid4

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
def renaming_local(function: FunctionType, name: str) -> Iterator[None]:
    """Rename a local in place, so that all modules that import the function see it."""
    code = function.__code__
    assert name in code.co_varnames
    new = f"renamed_{uuid4().hex}"  # equal code objects are checked only once
    names = tuple(new if old == name else old for old in code.co_varnames)
    function.__code__ = code.replace(co_varnames=names)
    try:
        yield
    finally:
        function.__code__ = code


@contextmanager
def expect_one_warning(name: str) -> Iterator[None]:
    """Check that the block logs one warning, with ``name`` and the last good Flower."""
    warn_missing.cache_clear()
    with logged() as lines:
        yield
    assert len(lines) == 1, lines
    assert name in lines[0]
    assert f"flwr=={LAST_TESTED}" in lines[0]
