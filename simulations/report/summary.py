"""Accuracy, loss and traffic of each setting, read from the files of its runs."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fl_lowrank.compare.equal_bytes.fitting import RowFit
from fl_lowrank.compare.paper.facets import Facets
from fl_lowrank.defaults import AUTO

from ..config import LIMIT_KEYS, NO_LIMIT
from ..data import TEXTS
from ..storage.fits import read_fits
from ..storage.results import (
    LIMITED,
    Round,
    RunFolder,
    find_run_files,
    uplink_label,
)
from ..storage.rows import ALONE, read_facets
from .frozen import add_references

#: The reported accuracy is the mean of up to this many final evaluations, from the
#: second half of a run.
NUM_LAST = 5
IDENTITY = "identity()"
FLOAT32_BYTES = 4
#: The mean of the classes' recalls.
BALANCED = "balanced_accuracy"
METRIC_NAMES = {
    "accuracy": "Test accuracy",
    BALANCED: "Balanced accuracy",
    LIMITED: "Accuracy on limited classes",
    "loss": "Test loss",
}
#: Balanced accuracy is shown if the test classes differ in size by more than this.
_MAX_SIZE_RATIO = 3


@dataclass(frozen=True)
class Summary:
    """The runs of one setting, one per seed.

    Attributes
    ----------
    name : str
        Name of the setting in tables.
    runs : tuple[tuple[Round, ...], ...]
        The rounds of each seed's run, round 0 first.
    config : Mapping[str, Any]
        Content of the first run's config.json; empty if there is none.
    num_clients : int
        Number of clients in the first run; 0 if it was not recorded.
    graph : Mapping[str, Any]
        Content of partition.json in decentralised training, which has the edges of the
        graph; empty for training with a server.
    wall_seconds : float
        Mean wall time of a run, including its start; 0 if it was not recorded.
    seeds : tuple[int, ...]
        The seed of each run; empty if they were not recorded.
    test_class_counts : tuple[int, ...]
        Number of test samples of each class; empty if it was not recorded.
    label_counts : Sequence of Sequence of int
        The samples by client and class with the lowest seed; empty if unknown.
    file_versions : Sequence of Mapping
        For each run, the hashes of the user's files, by file and first round.
    renamed_from : str
        The row's label, if `name` is the user's own from labels.json; otherwise empty.
    fit : RowFit, optional
        What ``--uplink-bytes`` has fitted the row's uplink to.
    stored_facets : Facets, optional
        The row's method, size and swept values, if its folder has them.
    own_names : Mapping
        The content of labels.json.
    chosen_metric : str
        The value of ``--metric``; empty for none.
    chosen_as : str
        The value of ``--baseline``, if that names this row; otherwise empty.
    """

    name: str
    runs: tuple[tuple[Round, ...], ...]
    config: Mapping[str, Any] = field(default_factory=dict)
    num_clients: int = 0
    graph: Mapping[str, Any] = field(default_factory=dict)
    wall_seconds: float = 0.0
    seeds: tuple[int, ...] = ()
    test_class_counts: tuple[int, ...] = ()
    label_counts: Sequence[Sequence[int]] = ()
    file_versions: Sequence[Mapping[str, Mapping[float, str]]] = ()
    renamed_from: str = ""
    fit: RowFit | None = None
    stored_facets: Facets | None = None
    own_names: Mapping[str, str] = field(default_factory=dict)
    chosen_metric: str = ""
    chosen_as: str = ""

    @property
    def label(self) -> str:
        """The label that the command has given the row, whatever the user calls it."""
        return self.renamed_from or self.name

    @property
    def facets(self) -> Facets:
        """The row's method, size and swept values, as the command has named them."""
        return self.stored_facets or Facets(self.label)

    @property
    def shown(self) -> Facets:
        """The same with the user's own names."""
        return self.facets.rename(self.own_names)

    @property
    def method_name(self) -> str:
        """The user's own name for the row's method; empty for none."""
        names = map(self.own_names.get, self.facets.list_keys()[1:])
        return next(filter(None, names), "")

    @property
    def settings(self) -> Mapping[str, Any]:
        """The run config of the first run; empty if there is none."""
        return self.config.get("run_config", {})

    @property
    def is_limited(self) -> bool:
        """Whether some clients have a byte limit."""
        return (
            any(self.settings.get(key, NO_LIMIT) != NO_LIMIT for key in LIMIT_KEYS)
            and self.settings["limited-fraction"] > 0
            and self.settings["uplink"] != "none"
        )

    @property
    def is_uncompressed(self) -> bool:
        """Whether neither direction is compressed."""
        is_plain = self.settings.get("uplink") in (IDENTITY, "none")
        is_plain = is_plain and not self.is_limited
        return is_plain and self.settings.get("downlink", AUTO) in (IDENTITY, AUTO)

    @property
    def is_default(self) -> bool:
        """Whether the default preset compresses both directions."""
        return (
            self.settings.get("uplink") == AUTO
            and self.settings.get("downlink") in (AUTO, "true")
            and self.settings.get("preset", "default") == "default"
            and not self.is_limited
        )

    @property
    def is_imbalanced(self) -> bool:
        """Whether the test classes differ so much in size that accuracy misleads."""
        counts = [count for count in self.test_class_counts if count]
        if self.is_text or not counts:
            return False
        return max(counts) > _MAX_SIZE_RATIO * min(counts)

    @property
    def devices(self) -> list[str]:
        """The devices that clients have reported; older result files lack them."""
        entries = (entry for rounds in self.runs for entry in rounds)
        return sorted({name for entry in entries for name in entry.get("devices", ())})

    @property
    def num_rounds(self) -> int:
        """Number of rounds that all seeds completed; later rounds are ignored."""
        return min(int(rounds[-1]["round"]) for rounds in self.runs)

    @property
    def evaluated_rounds(self) -> NDArray[np.int64]:
        """Rounds that were evaluated for every seed; round 0 is the initial model."""
        by_seed = [
            {entry["round"] for entry in rounds if "accuracy" in entry}
            for rounds in self.runs
        ]
        return np.array(sorted(set.intersection(*by_seed)), dtype=np.int64)

    @property
    def is_text(self) -> bool:
        """Whether the task is language modelling, which is reported by loss."""
        return self.settings.get("dataset") in TEXTS

    @property
    def accuracy(self) -> NDArray[np.float64]:
        """Mean test accuracy over seeds, by evaluated round."""
        return self.read_evaluations("accuracy").mean(axis=0)

    @property
    def loss(self) -> NDArray[np.float64]:
        """Mean test loss over seeds, by evaluated round."""
        return self.read_evaluations("loss").mean(axis=0)

    @property
    def num_averaged(self) -> int:
        """Number of evaluations in `last_accuracy`."""
        rounds = self.evaluated_rounds
        return min(max(int((rounds > rounds[-1] / 2).sum()), 1), NUM_LAST)

    @property
    def averaged_rounds(self) -> list[int]:
        """The rounds of the evaluations in `last_accuracy`."""
        return self.evaluated_rounds[-self.num_averaged :].tolist()

    @property
    def last_accuracy(self) -> float:
        """Mean test accuracy over seeds and the last evaluations."""
        return float(self.read_results("accuracy").mean())

    @property
    def last_accuracy_deviation(self) -> float | None:
        """Standard deviation over seeds of the last evaluations' mean."""
        return self.compute_deviation("accuracy")

    @property
    def last_loss_deviation(self) -> float | None:
        """Standard deviation over seeds of the last evaluation's loss."""
        return self.compute_deviation("loss")

    @property
    def bytes_up(self) -> float:
        """Uplink bytes of the updates in one run, including envelopes."""
        return self.total("bytes_up")

    @property
    def message_bytes(self) -> float:
        """Bytes of a client's mean update; 0 if the files do not count the replies."""
        count = self.total("num_replies")
        return self.bytes_up / count if count else 0.0

    @property
    def bytes_down(self) -> float:
        """Downlink bytes of the training requests in one run."""
        return self.total("bytes_down")

    @property
    def bytes_evaluate(self) -> float:
        """Bytes of the evaluation messages in one run, uplink plus downlink."""
        return self.total("bytes_down_evaluate") + self.total("bytes_up_evaluate")

    @property
    def reference_up(self) -> float:
        """Bytes that an ordinary app without compression sends for the same updates."""
        return self.total("bytes_up_reference") or self.total("bytes_up_dense")

    @property
    def reference_down(self) -> float:
        """The same for all requests; 0 for older result files, which lack that size."""
        return self.total("bytes_down_reference") or self.total("bytes_down_dense")

    @property
    def bytes_down_all(self) -> float:
        """Downlink bytes of the training and evaluation requests in one run."""
        return self.bytes_down + self.total("bytes_down_evaluate")

    @property
    def has_compressed_downlink(self) -> bool:
        """Whether the requests were smaller than the models that they stand for."""
        return self.bytes_down_all < self.total("bytes_down_dense")

    @property
    def uplink_ratio(self) -> float:
        """Uplink compression ratio: `reference_up` / bytes sent."""
        return self.reference_up / max(self.bytes_up, 1.0)

    @property
    def downlink_ratio(self) -> float:
        """Downlink compression ratio, including evaluation requests; 0 if unknown."""
        return self.reference_down / max(self.bytes_down_all, 1.0)

    @property
    def total_ratio(self) -> float:
        """Compression ratio of all messages, uplink plus downlink; 0 if unknown."""
        reference = self.reference_down and self.reference_down + self.reference_up
        sent = self.bytes_up + self.bytes_down + self.bytes_evaluate
        return reference / max(sent, 1.0)

    @property
    def nmse(self) -> float | None:
        """Mean compression error over seeds and rounds; None if none was reported."""
        last = self.num_rounds
        entries = (entry for rounds in self.runs for entry in rounds)
        errors = [e["nmse"] for e in entries if "nmse" in e and e["round"] <= last]
        return float(np.mean(errors)) if errors else None

    @property
    def codec_seconds(self) -> float:
        """Seconds spent in one run on encoding (by all clients) and decoding."""
        return self.total("encode_seconds") + self.total("decode_seconds")

    @property
    def megabytes_sent_up(self) -> NDArray[np.float64]:
        """Cumulative uplink megabytes, mean over seeds, by evaluated round."""
        return self._megabytes("bytes_up")

    @property
    def megabytes_sent(self) -> NDArray[np.float64]:
        """Cumulative megabytes of all messages, by evaluated round."""
        keys = ("bytes_up", "bytes_down", "bytes_up_evaluate", "bytes_down_evaluate")
        return np.sum([self._megabytes(key) for key in keys], axis=0)

    @property
    def hours(self) -> NDArray[np.float64]:
        """Simulated training time in hours, mean over seeds, by evaluated round.

        All values are 0 if the run had no virtual clock.
        """
        return self._table("hours").mean(axis=0)[self.evaluated_rounds]

    def total(self, key: str) -> float:
        """Return the sum of a metric over the rounds, averaged over seeds."""
        return float(self._table(key).sum(axis=1).mean())

    def column(self, key: str) -> NDArray[np.float64]:
        """Return a metric of a decentralised run by evaluation, averaged over seeds."""
        by_evaluation = zip(*self.runs, strict=False)
        return np.array([np.mean([e[key] for e in seeds]) for seeds in by_evaluation])

    def first_round_reaching(self, level: float) -> int | None:
        """Return the first evaluated round whose mean accuracy reaches `level`."""
        reached = np.flatnonzero(self.accuracy >= level)
        return int(self.evaluated_rounds[reached[0]]) if len(reached) else None

    def count_minutes_to(self, level: float) -> float | None:
        """Return the simulated time until `level`; None if unknown or never."""
        hours = self.hours[self.accuracy >= level]
        return 60 * float(hours[0]) if len(hours) and hours[0] else None

    def read_evaluations(self, key: str) -> NDArray[np.float64]:
        """Return a metric by seed and evaluated round."""
        return self._table(key)[:, self.evaluated_rounds]

    def has_metric(self, key: str) -> bool:
        """Return whether the last evaluations have a metric; old files lack some."""
        last = self.averaged_rounds
        return all(key in e for run in self.runs for e in run if e["round"] in last)

    def read_results(self, key: str) -> NDArray[np.float64]:
        """Return by seed the last loss, or the mean of an accuracy's last values."""
        count = 1 if key == "loss" else self.num_averaged
        return self.read_evaluations(key)[:, -count:].mean(axis=1)

    def compute_deviation(self, key: str) -> float | None:
        """Return the standard deviation of `read_results`; None for one seed."""
        return float(self.read_results(key).std(ddof=1)) if len(self.runs) > 1 else None

    def describe_result(self, key: str) -> tuple[float | None, float | None]:
        """Return the mean and the deviation of `read_results`, as far as known."""
        if not self.has_metric(key):
            return None, None
        return float(self.read_results(key).mean()), self.compute_deviation(key)

    def _megabytes(self, key: str) -> NDArray[np.float64]:
        by_round = self._table(key).mean(axis=0).cumsum() / 1e6
        return by_round[self.evaluated_rounds]

    def _table(self, key: str) -> NDArray[np.float64]:
        """Return a metric by seed and round, for rounds that all seeds completed."""
        table = np.zeros((len(self.runs), self.num_rounds + 1))
        for row, rounds in zip(table, self.runs, strict=True):
            for entry in rounds:
                if entry["round"] <= self.num_rounds:
                    row[entry["round"]] = entry.get(key, 0)
        return table


def choose_metrics(summaries: Sequence[Summary]) -> list[str]:
    """Return the metrics that a report shows, with the most informative one last."""
    if chosen := summaries[0].chosen_metric:
        return [chosen]
    if all(summary.is_text for summary in summaries):
        return ["loss"]
    if any(s.is_imbalanced and s.has_metric(BALANCED) for s in summaries):
        return ["accuracy", BALANCED]
    return ["accuracy"]


def list_swept_keys(summaries: Sequence[Summary]) -> list[str]:
    """Return the settings that a repeated flag has varied, besides the uplink."""
    return list(dict.fromkeys(key for row in summaries for key in row.facets.sweep))


def describe_average(summaries: Sequence[Summary], metric: str) -> str:
    """Say which evaluations the results of a metric average; "" for only the last."""
    counts = [summary.num_averaged for summary in summaries]
    least, most = min(counts), max(counts)
    if metric == "loss" or most == 1:
        return ""
    count = most if least == most else f"{least} to {most}"
    return f"mean of the last {count} evaluations"


def read_summaries(root: Path) -> Sequence[Summary]:
    """Read all runs below a folder; return one summary per evaluated setting.

    Settings follow the order of settings.json, and unlisted ones come last, sorted by
    name. Decentralised runs are ordered by start time.
    """
    rows = read_facets(root)
    order = list(rows)
    groups: dict[str, list[RunFolder]] = {}
    ranks: dict[str, tuple[int, int]] = {}
    for path in find_run_files(root, "rounds.jsonl"):
        folder = RunFolder(path.parent)
        evaluations = [e for e in folder.read_rounds() if "accuracy" in e]
        has_graph = any("accuracy_of_mean" in entry for entry in evaluations)
        # With a server, the first evaluation is of the untrained model.
        if len(evaluations) < (1 if has_graph else 2):
            continue
        setting = root if path.parent == root else path.parent.parent
        name = str(setting.relative_to(root))
        groups.setdefault(name, []).append(folder)
        place = order.index(name) if name in order else len(order)
        begun = (path.parent / "config.json").stat().st_mtime_ns if has_graph else 0
        ranks.setdefault(name, (place, begun))
    fits = read_fits(root)
    return [
        _name_row(read_summary(name, groups[name]), rows.get(name), fits.get(name))
        for name in sorted(groups, key=lambda name: (ranks[name], name))
    ]


def _name_row(summary: Summary, facets: Facets | None, fit: RowFit | None) -> Summary:
    """Name a row by its facets; a fitted row by the spec string that repeats it."""
    facets = facets or summary.facets
    if fit is not None:
        facets = replace(facets, spec=fit.spec)
    return replace(summary, name=facets.label, stored_facets=facets, fit=fit)


def _read_rounds(folder: RunFolder) -> tuple[Round, ...]:
    config = folder.read("config.json") or {}
    return tuple(add_references(folder.read_rounds(), config))


def read_summary(name: str, folders: Sequence[RunFolder]) -> Summary:
    """Read the runs of one setting, given one folder per seed."""
    first = folders[0]
    config = first.read("config.json") or {}
    partition = first.read("partition.json") or {}
    if name == ALONE:
        parts = [*config.get("earlier", ()), config]
        labels = (
            uplink_label(run["uplink"], run.get("preset", "default"))
            for part in parts
            if (run := part.get("run_config", {})).get("uplink")
        )
        name = ", then ".join(dict.fromkeys(labels))
        name = name or Path(str(first.path)).resolve().name
    seconds = [folder.read_wall_seconds() for folder in folders]
    configs = (folder.read("config.json") or {} for folder in folders)
    seeds = tuple(one.get("run_config", {}).get("seed") for one in configs)
    lowest = first if None in seeds else folders[seeds.index(min(seeds))]
    return Summary(
        name,
        tuple(map(_read_rounds, folders)),
        config,
        partition.get("num_clients", 0),
        partition if "edges" in partition else {},
        float(np.mean(seconds)) if all(seconds) else 0.0,
        () if None in seeds else seeds,
        tuple(partition.get("test_class_counts", ())),
        (lowest.read("partition.json") or {}).get("label_counts", ()),
        file_versions=[folder.read_file_versions() for folder in folders],
    )
