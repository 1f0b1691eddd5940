"""A marker for tests that cannot run on Windows."""

import sys

import pytest


def posix_only(reason: str) -> pytest.MarkDecorator:
    """Skip a test on Windows."""
    return pytest.mark.skipif(sys.platform == "win32", reason=f"POSIX only: {reason}")
