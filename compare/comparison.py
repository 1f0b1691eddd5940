"""`Comparison`: the runs of an app, and their output as text, JSON and plots."""

from __future__ import annotations

import json
import os
import re
from dataclasses import asdict, dataclass, field
from pathlib import Path

import numpy as np

from fl_lowrank.errors import SettingError
from fl_lowrank.runtime import extras

from . import text
from .drawing import Curve, Panel, draw_panels
from .effect import Effect, compute_effect, measure_harm, read_last_values
from .record import PLAIN, RunRecord


@dataclass(repr=False)
class Comparison:
    """The result of `compare_app`. Print it for the table and the next steps.

    Attributes
    ----------
    settings : dict
        The arguments of ``Compressed``, by the name of their column.
    runs : dict
        For ``"plain Flower"`` and each of these names, a `RunRecord` for each seed.
    repetition : RunRecord, optional
        The second run of plain Flower with the first seed.
    """

    num_clients: int
    settings: dict[str, dict[str, str]]
    links: dict[str, tuple[float, float]] = field(default_factory=dict)
    tolerances: dict[str, float] = field(default_factory=dict)
    runs: dict[str, list[RunRecord]] = field(default_factory=dict)
    repetition: RunRecord | None = None
    is_interrupted: bool = False

    def __repr__(self) -> str:
        return text.format_report(self)

    @property
    def effects(self) -> dict[str, Effect]:
        """The numbers of the table, for each column that has a finished run."""
        pairs = {name: self.list_pairs(name) for name in self.runs}
        return {name: compute_effect(x, self.links) for name, x in pairs.items() if x}

    @property
    def is_repeatable(self) -> bool | None:
        """Whether two plain runs exchanged the same arrays; None without the second."""
        if self.repetition is None:
            return None
        first = self.runs[PLAIN][0]
        return (
            first.checksum == self.repetition.checksum
            and first.list_participants() == self.repetition.list_participants()
        )

    def list_pairs(self, name: str) -> list[tuple[RunRecord, RunRecord]]:
        """Return the finished runs of a column, each after its plain run."""
        pairs = zip(self.runs[PLAIN], self.runs[name], strict=False)
        return [(plain, run) for plain, run in pairs if not (plain.error or run.error)]

    def list_violations(self) -> list[str]:
        """Describe each failed setting, and each metric that exceeds its tolerance.

        A tolerance names a row of the table, such as ``"server accuracy"``, or with
        ``"accuracy"`` that metric of all sources. It limits the mean difference.

        Raises
        ------
        SettingError
            If the app does not report a metric that has a tolerance.
        """
        violations = []
        for name, runs in self.runs.items():
            if error := next((run.error for run in runs if run.error), None):
                violations.append(f"{name} failed:\n{error}")
        effects = self.effects
        known = effects.pop(PLAIN).metrics
        for wanted, limit in self.tolerances.items():
            metrics = [x for x in known if wanted in (x, x.partition(" ")[2])]
            if not metrics:
                raise SettingError(
                    f"expected a tolerance for a metric of the app, found {wanted!r}; "
                    f"choose from {list(known)}"
                )
            violations += [
                f"{name}: {metric} differs by {gap.mean:+.3g}, which exceeds the "
                f"tolerance of {limit:g}."
                for name, effect in effects.items()
                for metric, gap in effect.differences.items()
                if metric in metrics and not measure_harm(metric, gap.mean) <= limit
            ]
        return violations

    def to_json(self) -> str:
        """Return the table's numbers and each run's curves; NaN becomes null."""
        content = {
            "num_clients": self.num_clients,
            "settings": self.settings,
            "is_repeatable": self.is_repeatable,
            "is_interrupted": self.is_interrupted,
            "notes": list(text.list_notes(self)),
            "violations": self.list_violations(),
            "effects": {name: asdict(effect) for name, effect in self.effects.items()},
            "curves": {
                name: [run.compute_curves() for run in runs]
                for name, runs in self.runs.items()
            },
        }
        finite = json.loads(json.dumps(content), parse_constant=lambda _: None)
        return json.dumps(finite, indent=2)

    def save(self, folder: str | os.PathLike[str]) -> None:
        """Write the table, the JSON, and a plot of each metric to a folder."""
        Path(folder).mkdir(parents=True, exist_ok=True)
        Path(folder, "comparison.txt").write_text(f"{self}\n", "utf-8")
        Path(folder, "comparison.json").write_text(self.to_json(), "utf-8")
        extras.load("matplotlib", "plots", "Plotting")
        for metric in read_last_values(self.runs[PLAIN][0]):
            stem = re.sub(r"\W", "-", metric)
            panels = self._create_panels(metric)
            draw_panels(Path(folder, f"{stem}.png"), panels, size=(5.0, 3.8))

    def _create_panels(self, metric: str) -> list[Panel]:
        """Plot the mean over the seeds against rounds and against bytes."""
        by_round = {}
        by_bytes = {}
        for name in self.runs:
            points: dict[int, list[tuple[float, float]]] = {}
            for _, run in self.list_pairs(name):
                total = run.count_bytes()
                for round_, value in run.compute_curves().get(metric, {}).items():
                    megabytes = (total - run.count_bytes(round_)) / 1e6
                    points.setdefault(round_, []).append((megabytes, value))
            if points:
                rounds = np.array(sorted(points))
                x, y = np.transpose([np.mean(points[r], axis=0) for r in rounds])
                by_round[name] = Curve(rounds, y)
                shown = rounds >= min(rounds[-1], 1)  # a log scale has no zero
                by_bytes[name] = Curve(x[shown], y[shown])
        return [
            Panel("Round", metric, by_round),
            Panel("Uplink + downlink of all clients (MB)", metric, by_bytes, log="x"),
        ]
