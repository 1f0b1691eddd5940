"""``summary.csv``: the report's tables with unrounded numbers, one row per setting."""

from collections.abc import Sequence
from pathlib import Path

from fl_lowrank.compare.paper.rows import name_column
from fl_lowrank.compare.paper.table import Row, write_rows

from .differences import find_baseline, subtract_baseline
from .graph_report import MEASURED
from .overhead import estimate_network_ratio
from .summary import BALANCED, Summary, list_swept_keys

_SETTINGS = ("uplink", "downlink", "preset", "feedback", "dataset", "model")
_GRAPH_SETTINGS = ("method", "compressor", "topology", "dataset", "model")


def list_rows(summaries: Sequence[Summary], target: float) -> list[Row]:
    """Return the rows of training with a server; `target` is the target accuracy."""
    swept = list_swept_keys(summaries)
    return [
        _describe_setting(summary, _SETTINGS)
        | {"num_rounds": summary.num_rounds}
        | _describe_quality(summary, summaries)
        | _describe_costs(summary, target)
        | {"final_accuracy": float(summary.accuracy[-1])}
        | {"total_ratio_with_overhead": estimate_network_ratio(summary) or None}
        | _describe_size(summary)
        | _describe_reference(summary)
        | {name_column(key): summary.settings.get(key) for key in swept}
        for summary in summaries
    ]


def list_graph_rows(summaries: Sequence[Summary]) -> list[Row]:
    """Return the rows of decentralised training, from the last evaluation."""
    return [
        _describe_setting(summary, _GRAPH_SETTINGS)
        | {key: float(summary.column(key)[-1]) for key in MEASURED}
        for summary in summaries
    ]


def write_csv(path: Path, rows: Sequence[Row]) -> None:
    """Write rows with equal keys to a file."""
    with path.open("w", encoding="utf-8", errors="replace", newline="") as file:
        write_rows(file, rows)


def _describe_setting(summary: Summary, keys: Sequence[str]) -> Row:
    settings = {key: summary.settings.get(key) for key in keys}
    return {"setting": summary.label, **settings, "num_seeds": len(summary.runs)}


def _describe_quality(summary: Summary, summaries: Sequence[Summary]) -> Row:
    baseline = find_baseline(summary, summaries)
    row: Row = {"baseline": baseline.label if baseline else None}
    for metric in ("accuracy", BALANCED, "loss"):
        row[metric], row[f"{metric}_std"] = summary.describe_result(metric)
        difference = subtract_baseline(summary, summaries, metric)
        name = f"{metric}_difference" + ("" if metric == "loss" else "_points")
        row[name] = difference.mean if difference else None
        row[f"{name}_stderr"] = difference.standard_error if difference else None
    return row


def _describe_size(summary: Summary) -> Row:
    return {
        "message_bytes": summary.message_bytes or None,
        "target_bytes": summary.fit.target if summary.fit else None,
        "method": summary.fit.method if summary.fit else None,
    }


def _describe_reference(summary: Summary) -> Row:
    return {
        "uplink_reference_bytes": summary.reference_up or None,
        "downlink_reference_bytes": summary.reference_down or None,
    }


def _describe_costs(summary: Summary, target: float) -> Row:
    return {
        "target_accuracy": round(target, 10),
        "rounds_to_target": summary.first_round_reaching(target),
        "minutes_to_target": summary.count_minutes_to(target),
        "uplink_nmse": summary.nmse,
        "codec_seconds": summary.codec_seconds,
        "wall_seconds": summary.wall_seconds or None,
        "uplink_bytes": summary.bytes_up,
        "downlink_bytes": summary.bytes_down,
        "evaluation_bytes": summary.bytes_evaluate,
        "uplink_ratio": summary.uplink_ratio or None,
        "downlink_ratio": summary.downlink_ratio or None,
        "total_ratio": summary.total_ratio or None,
    }
