"""`Job`: what the processes of one run are told."""

import secrets
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .app import App
from .scripts import Scripts


@dataclass(frozen=True)
class Job:
    """One run: the arguments of its `Pairing`, and what the app lacks to compress.

    With ``secret``, its processes authenticate each other. ``plain_exception`` is the
    ``caught_exception`` of the first plain run, and ``plain_crash`` its ``late_error``.
    A pilot has a ``pilot_folder`` for its updates, and ends after a few rounds.
    The ``omitted_imports`` are modules of ``--import`` that the run does not get.
    """

    app: App | Scripts
    settings: Mapping[str, Any] | None
    seed: int
    adds_mod: bool = False
    wraps_loop: bool = False
    plain_exception: str = ""
    plain_crash: str = ""
    pilot_folder: Path | None = None
    omitted_imports: Collection[str] = ()
    secret: bytes = field(default_factory=secrets.token_bytes, repr=False)

    @property
    def num_client_scripts(self) -> int:
        """The number of clients that have a command and a process of their own."""
        return len(self.app.clients) if isinstance(self.app, Scripts) else 0

    def excuses(self, late_error: str) -> bool:
        """Return whether a crash after the last round is not caused by compression."""
        kind = late_error.partition(":")[0]
        return self.settings is None or kind == self.plain_crash.partition(":")[0]

    def name_client_processes(self) -> list[str]:
        """Name a process for each client script, or one for all simulated clients."""
        return [f"client {i}" for i in range(self.num_client_scripts)] or ["clients"]
