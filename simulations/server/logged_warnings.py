"""Read the server's warnings from the logs of runs, so that the command shows them."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

from ..errors import strip_colours
from ..storage.results import LOG_NAME

#: A warning in Flower's format, with any timestamp and indented lines. The lines of
#: Ray's clients have a prefix, and do not match.
_WARNING = re.compile(
    r"^WARNING [\d\-:, ]*: +((?:Compressed|CompressedGrid|Strategy): .*(?:\n\t.*)*)",
    re.MULTILINE,
)
_NUMBER = re.compile(r"\b\d[\d.,]*(?:e[+-]?\d+)?")
_MAX_NAMED_RUNS = 3


class LoggedWarnings:
    """The warnings that runs log from now on; a log also holds earlier attempts."""

    def __init__(self, folders: Iterable[Path]) -> None:
        self._earlier = {folder: _read_log(folder) for folder in folders}

    def describe(self, root: Path) -> Iterator[str]:
        """Yield each distinct warning, with the runs below `root` that have logged it.

        Of warnings that differ only in numbers, such as the round, the first is shown.
        """
        groups = defaultdict[str, list[tuple[Path, str]]](list)
        for folder, earlier in self._earlier.items():
            for text in _WARNING.findall(_read_log(folder).removeprefix(earlier)):
                first_line = text.partition("\n")[0]
                groups[_NUMBER.sub("0", first_line)].append((folder, text))
        for group in groups.values():
            folders = dict.fromkeys(folder for folder, _ in group if folder != root)
            runs = [folder.relative_to(root).as_posix() for folder in folders]
            first, *similar = dict.fromkeys(text for _, text in group)
            more = f" ({len(similar)} more like this in {LOG_NAME})" if similar else ""
            yield f"Warning{_name_runs(runs)}{more}: {first}"


def _name_runs(runs: list[str]) -> str:
    if len(runs) > _MAX_NAMED_RUNS:
        return f" in {runs[0]} and {len(runs) - 1} other runs"
    return f" in {', '.join(runs)}" if runs else ""


def _read_log(folder: Path) -> str:
    path = folder / LOG_NAME
    return strip_colours(path.read_text("utf-8", "replace")) if path.is_file() else ""
