"""Progress display for long-running measurements."""

from __future__ import annotations

import shutil
import sys
import threading
from collections.abc import Iterator, Sequence

_PERIOD = 1.0  # seconds


class Progress:
    """Context manager that reports the current task on stderr, once per second.

    Nothing is printed during the first second. On a terminal, a single line is updated
    in place and erased at the end.

    Parameters
    ----------
    doing : str
        Description of the first task.
    """

    def __init__(self, doing: str) -> None:
        self._doing = doing
        self._last_shown = ""
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._report, daemon=True)

    def __enter__(self) -> Progress:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._done.set()
        self._thread.join()
        if self._last_shown and sys.stderr.isatty():
            sys.stderr.write("\r\x1b[K")

    def over(self, texts: Sequence[str]) -> Iterator[str]:
        """Yield the spec strings one by one, showing each with its position."""
        for number, text in enumerate(texts, 1):
            self._doing = f"{number} of {len(texts)}: {text}"
            yield text

    def _report(self) -> None:
        while not self._done.wait(_PERIOD):
            doing = self._doing
            if doing == self._last_shown:
                continue
            if sys.stderr.isatty():
                width = shutil.get_terminal_size().columns - 1
                sys.stderr.write(f"\r\x1b[K{doing[:width]}")
            else:
                sys.stderr.write(f"{doing}\n")
            sys.stderr.flush()
            self._last_shown = doing
