"""Counts work instead of timing it, since times depend on the machine's load."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace


@contextmanager
def count_lines() -> Iterator[SimpleNamespace]:
    """Count the lines of Python that this thread executes, as ``lines`` of the result.

    A loop in native code counts as one line, unless it visits `Traced` values.
    """
    work, before = SimpleNamespace(lines=0), sys.gettrace()

    def trace(frame, event, argument):
        work.lines += event == "line"
        return trace

    sys.settrace(trace)
    try:
        yield work
    finally:
        sys.settrace(before)


class Traced:
    """A mixin for ``int`` and ``str`` that hashes and compares in Python."""

    def __hash__(self) -> int:
        return super().__hash__()

    def __eq__(self, other: object) -> bool:
        return super().__eq__(other)


class TracedInt(Traced, int):
    pass


class TracedStr(Traced, str):
    __slots__ = ()
