"""The labels of rows, with the arguments in which their compressors differ.

A canonical spec string omits default arguments. Folders keep that form, so that their
names do not depend on the other rows. The user may edit a default, so a label takes its
values from the files of the row's runs.
"""

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from fl_lowrank.compare.paper.facets import Facets

from ..storage.compressor_calls import CompressorCall, list_calls
from ..storage.results import RunFolder
from ..storage.rows import read_facets, write_facets
from .experiment import Run


class RowLabels:
    """The labels of the rows of a result folder.

    A *row* is named by its `Run.setting`. Its *label* adds the defaults of the
    arguments that other rows set, provided that all its runs had the same values.
    """

    def __init__(self, runs: Sequence[Run], root: Path) -> None:
        self._root = root
        by_row = {run.setting: run for run in runs}
        self._facets = {row: run.facets for row, run in by_row.items()}
        self._folders = {row: run.row_folder for row, run in by_row.items()}
        self._rows = {folder: row for row, folder in self._folders.items()}
        self._fitted = {row for row, run in by_row.items() if run.sized_uplink}
        self._current = {row: _list_named_calls(run) for row, run in by_row.items()}
        self._given = {row: self._list_given_arguments(row) for row in by_row}

    def read(self) -> dict[str, Facets]:
        """Return the facets of each row, for the runs that the folder holds now."""
        return {
            row: self._label_row(row, self._read_calls(row)) for row in self._folders
        }

    def write(self, runs: Iterable[Run]) -> None:
        """Store the labels of the runs' rows."""
        labels = self.read()
        rows = {
            x.row_folder: _add_feedback(labels[self._rows[x.row_folder]], x)
            for x in runs
        }
        write_facets(self._root, rows)

    def include_run(self, run: Run) -> None:
        """Store a label that also holds for a run that starts with today's defaults."""
        row = self._rows[run.row_folder]
        current = self._current[row]
        if self._read_stored_label(row) != self._label_row(row, [current]):
            label = self._label_row(row, [*self._read_calls(row), current])
            write_facets(self._root, {run.row_folder: _add_feedback(label, run)})

    def _read_calls(self, row: str) -> list[list[CompressorCall] | None]:
        """Return the compressors of each run of a row, as `RunFolder.read_calls`."""
        if "(" not in row or row in self._fitted:  # no spec string names the row
            return []
        paths = (self._root / self._folders[row]).glob("seed-*")
        folders = [x for x in map(RunFolder, paths) if x.read_config() is not None]
        return [calls for folder in folders for calls in folder.read_calls()]

    def _read_stored_label(self, row: str) -> Facets:
        stored = read_facets(self._root).get(self._folders[row], self._facets[row])
        return replace(stored, feedback="")

    def _list_given_arguments(self, row: str) -> set[tuple[str, str]]:
        """Return the compressor and the key of each argument that a row sets."""
        parts = [self._current[row], *self._read_calls(row)]
        calls = (call for part in parts for call in part or () if str(call) in row)
        return {(call.name, key) for call in calls for key in call.given}

    def _label_row(
        self, row: str, parts: Sequence[list[CompressorCall] | None]
    ) -> Facets:
        """Return the label on which all parts of a row's runs agree, or the row."""
        others = (given for other, given in self._given.items() if other != row)
        shown = {argument for given in others for argument in given}
        facets = self._facets[row]
        filled = (
            self._read_stored_label(row)
            if calls is None
            else _fill(facets, calls, shown)
            for calls in parts or [self._current[row]]
        )
        labels = {x.label: x for x in filled}
        # After an edit, another row may spell out the earlier default.
        if len(labels) > 1 or labels.keys() & self._folders.keys():
            return facets
        return labels.popitem()[1]


def _add_feedback(facets: Facets, run: Run) -> Facets:
    """Say if a run has lost its error feedback since the rows were listed."""
    return replace(facets, feedback=run.facets.feedback)


def _list_named_calls(run: Run) -> list[CompressorCall]:
    """Return the compressors of the spec strings in the name of a run's row."""
    if run.sized_uplink:
        return []
    specs = {"uplink": run.settings.uplink, "downlink": run.settings.downlink}
    return list_calls({key: spec for key, spec in specs.items() if spec in run.setting})


def _fill(
    facets: Facets, calls: Sequence[CompressorCall], shown: Collection[tuple[str, str]]
) -> Facets:
    """Add the values of the `shown` arguments to the spec strings of a row."""

    def fill(spec: str) -> str:
        for call in calls:
            complete = call.format([key for name, key in shown if name == call.name])
            spec = complete.join(re.split(rf"\b{re.escape(str(call))}", spec))
        return spec

    sweep = {
        key: fill(x) if key == "downlink" else x for key, x in facets.sweep.items()
    }
    return replace(facets, method=fill(facets.method), sweep=sweep)
