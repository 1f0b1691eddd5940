"""Environment variables, through which a command configures its child processes."""

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def set_variable(name: str, value: str) -> Iterator[None]:
    """Set an environment variable for a block, and then restore its earlier value."""
    before = os.environ.get(name)
    os.environ[name] = value
    try:
        yield
    finally:
        if before is None:
            del os.environ[name]
        else:
            os.environ[name] = before
