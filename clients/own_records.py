"""Hides the mods' records in ``context.state`` while code of the app runs.

Apps take an empty state for their first call, as they may with plain Flower.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from flwr.app import Context, RecordDict

from fl_lowrank.wire.keys import REQUEST_KEY

#: The state from which records are hidden at present, and those records.
_hidden = ContextVar[tuple[RecordDict | None, dict[str, Any]]]("_hidden")


@contextmanager
def hide_own_records(context: Context) -> Iterator[None]:
    """Take the mods' records out of a client's state, and put them back afterwards."""
    if not isinstance(context, Context):  # as in a unit test
        yield
        return
    records = _pop_own_records(context.state)
    token = _hidden.set((context.state, records))
    try:
        yield
    finally:
        _hidden.reset(token)
        context.state.update(records)


@contextmanager
def show_own_records(context: Context) -> Iterator[None]:
    """Put hidden records back for a while, since one of our mods may call another."""
    state, records = _hidden.get((None, {}))
    if state is None or state is not getattr(context, "state", None):
        yield
        return
    state.update(records)
    records.clear()
    token = _hidden.set((None, {}))
    try:
        yield
    finally:
        _hidden.reset(token)
        records.update(_pop_own_records(state))


def _pop_own_records(state: RecordDict) -> dict[str, Any]:
    keys = [key for key in state if key.startswith(REQUEST_KEY)]
    return {key: state.pop(key) for key in keys}
