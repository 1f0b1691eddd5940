"""The rows of a result folder, with the user's names and the chosen baseline."""

import math
import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from fl_lowrank.compare.paper.table import Row
from fl_lowrank.parsing.names import find

from ..errors import SimulationError
from .baseline import baseline_of
from .differences import choose_baseline
from .own_names import rename_rows
from .spreadsheet import list_graph_rows, list_rows
from .summary import METRIC_NAMES, Summary, read_summaries

#: The default of the target accuracy.
LEVEL = 0.9
_LEVEL_STEP = 0.05


@dataclass(frozen=True)
class Rows:
    """What a report shows.

    Attributes
    ----------
    own : Sequence of Summary
        The folder's rows.
    stored : Summary, optional
        The stored run of plain Flower, if it is comparable with these.
    warning : str
        What is wrong with labels.json, if anything.
    """

    own: Sequence[Summary]
    stored: Summary | None
    warning: str

    @property
    def all(self) -> list[Summary]:
        """The folder's rows, and then the stored one."""
        return [*self.own, self.stored] if self.stored else [*self.own]

    @property
    def has_graph(self) -> bool:
        """Whether the runs are decentralised."""
        return bool(self.own[0].graph)


def read_rows(root: Path, baseline: str | None = None, metric: str = "") -> Rows:
    """Read a folder of one kind of runs, with ``--baseline`` and ``--metric``."""
    summaries = read_summaries(root)
    if not summaries:
        raise SimulationError(
            f"{root} holds no run with an evaluated round; expected a results folder "
            "of fl-lowrank simulate."
        )
    has_graph = any(summary.graph for summary in summaries)
    if has_graph and not all(summary.graph for summary in summaries):
        raise SimulationError(
            f"{root} holds both federated and decentralised runs; pass a folder "
            "with one kind only."
        )
    stored = None if has_graph else baseline_of(summaries)
    rows, warning = rename_rows(root, [*summaries, stored] if stored else summaries)
    if baseline is not None:
        if has_graph:
            raise build_graph_error(root, "--baseline", "summary.csv")
        rows = choose_baseline(rows, baseline)
    if metric:
        if has_graph:
            raise build_graph_error(root, "--metric", "summary.csv")
        rows = _choose_metric(rows, metric)
    return Rows(rows[: len(summaries)], rows[-1] if stored else None, warning)


def _choose_metric(rows: Sequence[Summary], metric: str) -> list[Summary]:
    known = [key for key in METRIC_NAMES if all(row.has_metric(key) for row in rows)]
    if (found := find(metric, known)) is None:
        raise SimulationError(
            f"--metric: expected a metric that all rows have, found {metric!r}; choose "
            f"from {', '.join(known)}."
        )
    return [replace(row, chosen_metric=found) for row in rows]


def build_graph_error(root: Path, flag: str, instead: str) -> SimulationError:
    """Return the error for a flag that does not apply to decentralised runs."""
    return SimulationError(
        f"{flag} needs runs with a server, but {root} holds decentralised runs; omit "
        f"the flag, and see {instead} in that folder."
    )


def choose_target(summaries: Sequence[Summary], level: float) -> float:
    """Return ``level``, or else the last multiple of 5% below the best accuracy."""
    if any(s.first_round_reaching(level) is not None for s in summaries):
        return level
    best = max(summary.last_accuracy for summary in summaries)
    return math.floor(best / _LEVEL_STEP) * _LEVEL_STEP


def load_results(
    folder: str | os.PathLike[str], baseline: str | None = None
) -> list[Row]:
    """Return one dict for each row of a simulation's report, for ``pandas.DataFrame``.

    The keys are the columns of ``summary.csv``, and unknown values are None. The rows
    are computed from the runs' files, so an unfinished folder works too. No code that
    the folder names is run.

    Parameters
    ----------
    folder : str or Path
        The result folder of ``fl-lowrank simulate``, such as ``runs/NAME``.
    baseline : str, optional
        The row to which the paired differences refer, as for ``report --baseline``; by
        default that with the uplink ``identity()``.

    Raises
    ------
    SimulationError
        If the folder has no results, or no row is called ``baseline``.
    """
    rows = read_rows(Path(folder).expanduser(), baseline)
    if rows.has_graph:
        return list_graph_rows(rows.all)
    return list_rows(rows.all, choose_target(rows.all, LEVEL))
