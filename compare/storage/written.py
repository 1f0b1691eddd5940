"""The names of the files that ``compare`` writes, and which of them a folder holds."""

import json
import re
from collections.abc import Iterable
from pathlib import Path

from ..paper.own_names import LABELS_FILE
from ..record import SOURCES

TEXT_FILE = "comparison.txt"
JSON_FILE = "comparison.json"
#: The figure of the main metric against the bytes of the uplink.
SIZES_FIGURE = "uplink-bytes"
LOGS = "logs"
KEPT = "kept-runs"
SERIES_FILE = f"{KEPT}/series.json"
MAX_METRIC_NAME = 60
#: What a missing, damaged or foreign file causes.
UNREADABLE = (OSError, ValueError, KeyError, TypeError, AttributeError)
_FIGURE = re.compile(rf"((?:{'|'.join(SOURCES)})-[\w-]*)(\.\d+)?\.(png|pdf)")
#: The logs of all releases: the server's, and those of the clients' processes.
_LOG = re.compile(r"(?P<run>.*seed-\d+)(-clients?(-\d+)?)?\.log")


def name_figure(metric: str) -> str:
    """Return the stem of a metric's figure."""
    return re.sub(r"\W", "-", metric)[:MAX_METRIC_NAME]


def list_results(folder: Path) -> list[Path]:
    """Return the files that a comparison has written to a folder, relative to it.

    The figures follow from the metrics in the JSON file, which every release has
    written before them.
    """
    try:
        curves = json.loads((folder / JSON_FILE).read_bytes())["curves"]
        metrics = {metric for runs in curves.values() for run in runs for metric in run}
        stems: set[str] | None = set(map(name_figure, metrics))
    except UNREADABLE:
        if not (folder / TEXT_FILE).is_file():
            return list_run_files(folder) if (folder / SERIES_FILE).is_file() else []
        stems = None  # the report is damaged
    names = [TEXT_FILE, JSON_FILE, f"{SIZES_FIGURE}.png", f"{SIZES_FIGURE}.pdf"]
    for path in folder.iterdir():
        found = _FIGURE.fullmatch(path.name)
        if found and (stems is None or found[1][:MAX_METRIC_NAME] in stems):
            names.append(path.name)
    return [Path(x) for x in names if (folder / x).is_file()] + list_run_files(folder)


def list_run_files(folder: Path) -> list[Path]:
    """Return the kept runs and the logs in a folder of results, relative to it."""
    try:
        runs = json.loads((folder / SERIES_FILE).read_bytes())["runs"]
    except UNREADABLE:  # earlier releases did not list them
        runs = None
    logs = [
        path
        for path in folder.glob(f"{LOGS}/*.log")
        if (found := _LOG.fullmatch(path.name))
        and (runs is None or found["run"] in runs)
    ]
    return [x.relative_to(folder) for x in (*folder.glob(f"{KEPT}/*.json"), *logs)]


def select_results(paths: Iterable[Path]) -> set[Path]:
    """Return the results of all comparisons among some files, and their labels.json."""
    marks = TEXT_FILE, JSON_FILE, SERIES_FILE
    folders = {
        path.parents[mark.count("/")]
        for path in paths
        for mark in marks
        if path.match(mark)
    }
    results = {folder: names for folder in folders if (names := list_results(folder))}
    labels = {folder / LABELS_FILE for folder in results}
    return labels | {x / name for x, names in results.items() for name in names}
