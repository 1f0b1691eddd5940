"""Logs a client's message once per run, even if each call has a new process."""

from collections.abc import MutableMapping
from logging import WARNING
from typing import Any, Literal

from flwr.app import ConfigRecord, Context

from fl_lowrank.flower.internals import is_deployed, log

from .storage.base import Home
from .storage.default import ContextHome, show_own_records

#: Key of a record in a deployed client's Context. It maps each message that is
#: logged once per run to the last run that logged it.
_LOGGED_KEY = "fl-lowrank-told"
#: The same map for simulations, whose clients share this process.
_logged: dict[str, str] = {}
#: The Context holds several copies of the model, and a SuperNode has only seconds to
#: save it. The size at which that fails depends on the machine's speed and load, and
#: lies between about 20 MB and 300 MB.
_MAX_MODEL_BYTES = 50_000_000
_TOO_LARGE = (
    "ContextHome is meant for models of at most %.0f MB, but this model has %.1f MB. "
    "Flower discards a Context that takes too long to save, together with the app's "
    "own state. Omit memory=ContextHome(), so that fl-lowrank keeps its state in files"
)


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


def warn_of_large_context(
    home: Home | Literal["auto"], context: Context, model_bytes: int
) -> None:
    """Warn if a model is too large for state in the Context of a SuperNode.

    The warning comes once per run, and again whenever Flower has discarded the Context.
    """
    if (
        isinstance(home, ContextHome)
        and model_bytes > _MAX_MODEL_BYTES
        and is_deployed()
        and mark_logged(context, _TOO_LARGE)
    ):
        log(WARNING, _TOO_LARGE, _MAX_MODEL_BYTES / 1e6, model_bytes / 1e6)
