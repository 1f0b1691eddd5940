"""The runs of a comparison, from which its verdicts, text and plots derive."""

import math
from dataclasses import dataclass, field

from fl_lowrank.errors import SettingError

from ..equal_bytes.fitting import RowFit
from ..paper.facets import Facets
from ..record import CONTROL, PLAIN, RunRecord, compute_message_bytes
from .direction import find_direction, is_about_machine
from .effect import Effect, Pair, compute_effect, read_last_values


@dataclass(repr=False)
class Measurements:
    """The data of a `Comparison`, which describes the attributes."""

    num_clients: int
    settings: dict[str, dict[str, str]]
    links: dict[str, tuple[float, float]] = field(default_factory=dict)
    tolerances: dict[str, float] = field(default_factory=dict)
    runs: dict[str, list[RunRecord]] = field(default_factory=dict)
    repetition: RunRecord | None = None
    is_interrupted: bool = False
    control_runs: list[RunRecord] = field(default_factory=list)
    changed_files: list[str] = field(default_factory=list)
    directions: dict[str, str] = field(default_factory=dict)
    app_name: str = field(default="", init=False)
    fits: dict[str, RowFit] = field(default_factory=dict, init=False)
    command: tuple[str, str] = field(default=("--seeds ", ""), init=False)
    metric: str = field(default="", init=False)
    facets: dict[str, Facets] = field(default_factory=dict, init=False)
    own_names: dict[str, str] = field(default_factory=dict, init=False)

    @property
    def effects(self) -> dict[str, Effect]:
        """The numbers of the table, for plain Flower and each finished setting."""
        return {name: x for name in self.runs if (x := self._compute_effect(name))}

    @property
    def control(self) -> Effect | None:
        """The numbers of the noise control, if it has a finished run."""
        return self._compute_effect(CONTROL)

    @property
    def has_fixed_seed(self) -> bool:
        """Whether several seeds have all given the same plain run."""
        checksums = [run.checksum for run in self.runs[PLAIN] if not run.error]
        return len(checksums) > 1 and len(set(checksums)) == 1

    @property
    def is_model_constant(self) -> bool:
        """Whether training has never changed the global model of a plain run."""
        return any(run.is_model_constant for run in self.runs[PLAIN])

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

    def list_pairs(self, name: str) -> list[Pair]:
        """Return the finished runs of a column, each after its plain run."""
        runs = self.control_runs if name == CONTROL else self.runs[name]
        pairs = zip(self.runs[PLAIN], runs, strict=False)
        return [(plain, run) for plain, run in pairs if not (plain.error or run.error)]

    def measure_message(self, name: str) -> float:
        """Return the bytes of the arrays in a column's mean training reply."""
        return compute_message_bytes(run for _, run in self.list_pairs(name))

    def match_metrics(self, wanted: str, option: str) -> list[str]:
        """Return the rows of the table that an option names, and raise if none."""
        known = list(read_last_values(self.runs[PLAIN][0]))
        metrics = [x for x in known if wanted in (x, x.partition(" ")[2])]
        if not metrics:
            raise SettingError(
                f"expected a {option} for a metric of the app, found {wanted!r}; "
                f"choose from {known}"
            )
        return metrics

    def match_tolerances(self) -> dict[str, float]:
        """Return the tolerance of each row of the table that has one."""
        limits: dict[str, float] = {}
        for wanted, limit in self.tolerances.items():
            metrics = self.match_metrics(wanted, "tolerance")
            limits |= {x: min(limit, limits.get(x, limit)) for x in metrics}
        return limits

    def list_constant_metrics(self) -> list[str]:
        """Return the metrics without a tolerance that no round or setting changes."""
        pairs = [pair for name in self.runs for pair in self.list_pairs(name)]
        limited = self.match_tolerances()
        return [
            metric
            for metric in self.runs[PLAIN][0].curves
            if metric not in limited and all(_is_constant(metric, x) for x in pairs)
        ]

    def list_timers(self) -> list[str]:
        """Return the metrics that measure the machine, such as durations and CPU load.

        A name may tell that, or a difference between two runs with the same models.
        Metrics with a direction or a tolerance never count.
        """
        unstable = self.subtract_repetition() if self.is_repeatable else {}
        limited = self.match_tolerances()
        return [
            metric
            for metric in self.runs[PLAIN][0].curves
            if (metric in unstable or is_about_machine(metric))
            and not (metric in limited or find_direction(metric, self.directions))
        ]

    def subtract_repetition(self) -> dict[str, float]:
        """Return the nonzero differences between the two plain runs of one seed."""
        first = read_last_values(self.runs[PLAIN][0])
        second = read_last_values(self.repetition or RunRecord())
        gaps = {x: abs(second[x] - first[x]) for x in first if x in second}
        return {name: gap for name, gap in gaps.items() if gap > 0}

    def _compute_effect(self, name: str) -> Effect | None:
        if not (pairs := self.list_pairs(name)):
            return None
        return compute_effect(
            pairs,
            self.links,
            has_fixed_seed=self.has_fixed_seed,
            directions=self.directions,
        )


def _is_constant(metric: str, pair: Pair) -> bool:
    """Return whether both runs repeat one value, up to the rounding of a mean."""
    old, new = (list(run.curves.get(metric, {}).values()) for run in pair)
    if len(old) < 2 or len(new) < 2:
        return False
    return all(math.isclose(value, old[0], rel_tol=1e-12) for value in old + new)
