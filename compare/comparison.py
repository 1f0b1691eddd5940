"""`Comparison`: the runs of an app, and their output as text, JSON and plots."""

import json
import os
import sys
from dataclasses import asdict, dataclass
from pathlib import Path

from fl_lowrank.errors import SettingError

from .judging.measurements import Measurements
from .judging.verdict import Verdict, judge_setting, list_violations
from .paper.own_names import read_own_names
from .paper.table import FORMATS
from .record import PLAIN
from .reporting import text
from .reporting.names import get_facets, rename_columns
from .reporting.paper import list_paper_rows
from .reporting.plots import draw_metrics
from .storage.written import JSON_FILE, TEXT_FILE


@dataclass(repr=False)
class Comparison(Measurements):
    """The result of `compare_app`. Print it for the table and the next steps.

    Attributes
    ----------
    settings : dict
        The arguments of ``Compressed``, by the name of their column.
    runs : dict
        For ``"plain Flower"`` and each of these names, a `RunRecord` for each seed.
    repetition : RunRecord, optional
        The second run of plain Flower with the first seed.
    control_runs : list
        The `RunRecord` of the noise control for each seed.
    changed_files : list
        What the runs have changed in the app's original folder, or next to it.
    directions : dict
        The metrics for which ``"higher"`` or ``"lower"`` was declared to be better.
    app_name : str
        The name of the app's folder, which the plots show.
    command : tuple of str
        What precedes and follows the number, where a verdict asks for more seeds.
    fits : dict
        For each column of ``uplink_bytes``: its ``method``, its ``target`` in bytes,
        and the fitted ``spec``, or the ``failure`` that says why there is none.
    metric : str
        The metric of the paper's table and figure; empty for that of the verdicts.
    facets : dict
        The ``method``, ``size`` and ``feedback`` of each column, which name it.
    own_names : dict
        The content of ``labels.json``, which renames columns in tables and figures.
    effects : dict
        The `Effect` of plain Flower and of each setting that has a finished run.
    control : Effect, optional
        The same for the noise control.
    is_repeatable, has_fixed_seed : bool
        Whether plain Flower gave the same result twice, and with every seed.
    """

    def __repr__(self) -> str:
        return text.format_report(rename_columns(self))

    @property
    def verdicts(self) -> dict[str, Verdict]:
        """For each setting, what it saves and costs against plain Flower."""
        return {name: judge_setting(self, name) for name in self.runs if name != PLAIN}

    def list_violations(self) -> list[str]:
        """Describe each failed setting, and each metric that exceeds its tolerance.

        A tolerance names a row of the table, such as ``"server accuracy"``, or with
        ``"accuracy"`` that metric of all sources. It limits the mean difference. A
        metric that was not measured fails, and so does a setting that loses replies.

        Raises
        ------
        SettingError
            If the app does not report a metric that has a tolerance.
        """
        return list(list_violations(self))

    def format_table(self, form: str) -> str:
        """Return the table for a paper, as ``"markdown"``, ``"latex"`` or ``"csv"``.

        It has one metric with its paired difference to plain Flower, and the bytes in
        both directions. Except in CSV, a note below names the settings that are worse
        or missing.

        Raises
        ------
        SettingError
            If the form is unknown.
        """
        if form not in FORMATS:
            raise SettingError(f"expected one of {', '.join(FORMATS)}, found {form!r}")
        return FORMATS[form](list_paper_rows(self))

    def to_json(self) -> str:
        """Return the table's numbers and each run's curves; NaN becomes null."""
        control = self.control
        content = {
            "num_clients": self.num_clients,
            "settings": self.settings,
            "is_repeatable": self.is_repeatable,
            "is_interrupted": self.is_interrupted,
            "notes": [*text.list_alerts(self), *text.list_notes(self)],
            "violations": self.list_violations(),
            "verdicts": {name: asdict(x) for name, x in self.verdicts.items()},
            "has_fixed_seed": self.has_fixed_seed,
            "changed_files": self.changed_files,
            "control": control and asdict(control),
            "effects": {name: asdict(effect) for name, effect in self.effects.items()},
            "fits": {name: asdict(fit) for name, fit in self.fits.items()},
            "message_bytes": {name: self.measure_message(name) for name in self.runs},
            "curves": {
                name: [run.curves for run in runs] for name, runs in self.runs.items()
            },
        }
        finite = json.loads(json.dumps(content), parse_constant=lambda _: None)
        return json.dumps(finite, indent=2)

    def save(self, folder: str | os.PathLike[str]) -> None:
        """Write the table, the JSON and the plots to a folder, with its labels.json."""
        Path(folder).mkdir(parents=True, exist_ok=True)
        rows = [get_facets(self, x) for x in dict.fromkeys([*self.runs, *self.fits])]
        self.own_names, warning = read_own_names(Path(folder), rows)
        if warning:
            print(warning, file=sys.stderr)
        Path(folder, TEXT_FILE).write_text(f"{self}\n", "utf-8")
        Path(folder, JSON_FILE).write_text(self.to_json(), "utf-8")
        draw_metrics(self, Path(folder))
