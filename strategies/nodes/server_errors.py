"""Retries requests while the SuperLink responds with internal errors.

A SuperLink responds with HTTP 500 while its database is locked, for example by a backup
or a slow disk. Flower retries after 502, 503 and 504, but a 500 would end the run.
"""

import time
from http import HTTPStatus
from logging import WARNING
from typing import Any

from flwr.serverapp import Grid

from fl_lowrank.defaults import DEFAULT_TIMEOUT
from fl_lowrank.flower.internals import log, retry_invoker

from .grid_traits import unwrap_grid

_PAUSE_SECONDS = 1.0
_WARNING = (
    "The SuperLink responded with an internal error (HTTP 500), for example because "
    "its database is locked; see the SuperLink's log. Retrying for up to %.0f s"
)


def retry_on_server_errors(grid: Grid, timeout: float | None) -> None:
    """Make a deployed grid retry requests that fail with HTTP 500.

    Each HTTP request is retried separately. Pulling replies takes several requests, and
    retrying the whole pull would lose the replies that were already confirmed.

    Parameters
    ----------
    grid : Grid
        Connection to the nodes. Only Flower's grids for deployments are changed.
    timeout : float, optional
        Seconds after which the error ends the run; None retries for a day.
    """
    if (invoker := retry_invoker(unwrap_grid(grid))) is not None:
        invoker.invoke = _RetryOnServerError(
            invoker, DEFAULT_TIMEOUT if timeout is None else timeout
        )


class _RetryOnServerError:
    """Replaces the ``invoke`` method of Flower's retry invoker.

    The ServerApp's heartbeats are retried too, because the run would end without them.
    """

    def __init__(self, invoker: Any, seconds: float) -> None:
        self._invoker = invoker
        self._seconds = seconds
        self._has_warned = False

    def __call__(self, *args: Any, **options: Any) -> Any:
        begin, invoker = time.monotonic(), self._invoker
        while True:
            try:
                response = type(invoker).invoke(invoker, *args, **options)
            except Exception as error:
                status = getattr(getattr(error, "response", None), "status_code", None)
                seconds = begin + self._seconds - time.monotonic()
                # Flower sets max_tries when the ServerApp shuts down.
                is_over = seconds <= 0 or invoker.max_tries is not None
                if status != HTTPStatus.INTERNAL_SERVER_ERROR or is_over:
                    raise
                if not self._has_warned:
                    self._has_warned = True
                    log(WARNING, _WARNING, seconds)
            else:
                self._has_warned = False
                return response
            time.sleep(_PAUSE_SECONDS)
