"""The line that names a figure's task: dataset, model, clients, partition and seeds."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from fl_lowrank.compare.wording import describe_seeds, format_count

from ..data.partition import PARTITION_SETTINGS
from .summary import Summary


def describe_task(
    settings: Mapping[str, Any], num_clients: int, seeds: Sequence[int]
) -> str:
    """Describe the task of a run config."""
    return _join_parts([_list_parts(settings, num_clients, seeds)])


def describe_rows(summaries: Sequence[Summary]) -> str:
    """Describe the task of a report's rows, with all values in which they differ.

    What the result files do not record is omitted.
    """
    rows = []
    for summary in summaries:
        settings, num_clients = summary.settings, summary.num_clients
        if summary.graph:  # decentralised training assigns the samples at random
            settings = {key: settings.get(key, "") for key in ("dataset", "model")}
            settings = {**settings, "partition": "iid"}
            num_clients = summary.graph["num_agents"]
        rows.append(_list_parts(settings, num_clients, summary.seeds))
    return _join_parts(rows)


def _list_parts(
    settings: Mapping[str, Any], num_clients: int, seeds: Sequence[int]
) -> list[str]:
    return [
        remove_folders(settings.get("dataset", "")),
        remove_folders(settings.get("model", "")),
        format_count(num_clients, "client") if num_clients else "",
        describe_partition(settings),
        describe_seeds(seeds) if seeds else "",
    ]


def _join_parts(rows: Sequence[Sequence[str]]) -> str:
    columns = zip(*rows, strict=True)
    parts = (" / ".join(dict.fromkeys(filter(None, values))) for values in columns)
    return ", ".join(filter(None, parts))


def remove_folders(source: str) -> str:
    """Keep private paths out of a figure; the run may be from another system."""
    return re.split(r"[/\\]", source)[-1]


def describe_partition(settings: Mapping[str, Any]) -> str:
    """Name a run config's partition, with its settings."""
    if "partition" not in settings:
        return ""
    name = settings["partition"]
    values = ", ".join(
        f"{key.replace('-', ' ')} {settings[key]:g}"
        for key in PARTITION_SETTINGS.get(name, ())
        if key in settings
    )
    return f"{name} partition ({values})" if values else f"{name} partition"
