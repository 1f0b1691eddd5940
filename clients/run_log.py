"""Logs a client's message once per run, even if each call has a new process."""

from __future__ import annotations

from collections.abc import MutableMapping
from typing import Any

from flwr.app import ConfigRecord, Context

from fl_lowrank.flower.internals import is_deployed, log

from .storage.default import show_own_records

#: Key of a record in a deployed client's Context. It maps each message that is
#: logged once per run to the last run that logged it.
_LOGGED_KEY = "fl-lowrank-told"
#: The same map for simulations, whose clients share this process.
_logged: dict[str, str] = {}


def log_once(context: Context | None, level: int, text: str) -> None:
    """Log a message once per run; without a Context, once per process."""
    if mark_logged(context, text):
        log(level, "%s", text)


def mark_logged(context: Context | None, text: str) -> bool:
    """Record that a message was logged in this run; return whether it is new.

    A deployed client serves each message in a new process, so the record is kept in the
    client's Context.
    """
    logged: MutableMapping[str, Any] = _logged
    if isinstance(context, Context) and is_deployed():
        with show_own_records(context):  # we may log within a function of the app
            records = context.state.config_records
            logged = records.setdefault(_LOGGED_KEY, ConfigRecord())
    run = str(getattr(context, "run_id", ""))
    is_new = logged.get(text) != run
    logged[text] = run
    return is_new
