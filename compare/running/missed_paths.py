"""Recognizes an app that reads from the current folder, above its own."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

from ..record import RunRecord
from .app import App

_QUOTED_TEXT = re.compile(r"""(?<=['"])[^'"]+(?=['"])""")
_WORD = re.compile(r"""[^\s'"=(),]+""")


def find_missed_path(app: App, run: RunRecord, current: Path) -> Path | None:
    """Return a relative path that a run has missed, but that exists in ``current``.

    The run has started in the app's folder, and ``current`` must lie above that folder.
    """
    if current not in app.folder.parents:
        return None
    for path in map(Path, _list_candidates(app, run)):
        if path.is_relative_to(app.folder):  # the app has made the path absolute
            path = path.relative_to(app.folder)
        for needed in (path, path.parent):  # a file to write needs only its folder
            is_missed = not os.path.exists(app.folder / needed)
            if is_missed and os.path.exists(current / needed):
                return needed
    return None


def _list_candidates(app: App, run: RunRecord) -> Iterator[str]:
    """Yield the texts that may name a missed path, the likeliest first.

    Some errors name no file, such as torchvision's for a missing dataset. After a
    failed run, the traceback's source lines and the app's configs therefore count too.
    """
    for error in dict.fromkeys(run.client_errors):
        yield from _split_paths(error.rpartition("\n")[2])
    if run.error:
        for line in reversed(run.error.splitlines()):
            yield from _split_paths(line)
        for config in (app.run_config, *(app.node_configs or ())):
            yield from (value for value in config.values() if isinstance(value, str))


def _split_paths(line: str) -> list[str]:
    """Return a line's quoted texts, and its words that have a separator or a suffix."""
    words = (word.rstrip(".:;") for word in _WORD.findall(line))
    return _QUOTED_TEXT.findall(line) + [x for x in words if re.search(r"[./\\]", x)]
