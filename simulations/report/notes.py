"""Footnotes of a results table."""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fl_lowrank.downlink.store import MAX_BYTES_VARIABLE
from fl_lowrank.strategies.reporting.formatting import format_size

from ..server.strategy import STRATEGIES
from ..storage.results import (
    DURATION_SETTINGS,
    EVICTED,
    LOST_STATE,
    REFERENCE_BYTES,
    changed_settings,
    stored_settings,
)
from .frozen import FIRST_COPIES
from .summary import Summary
from .unlike_runs import describe_unlike_runs, format_groups

#: Settings that define the task. Runs that differ in one are not comparable.
_TASK = ("dataset", "model", "train-samples", "partition")
_MAX_ROUNDS = 10


def notes(summaries: Sequence[Summary]) -> Iterator[str]:
    """Yield the footnotes: failures of runs, differences of rows, and devices."""
    for summary in summaries:
        done = summary.num_rounds
        asked = summary.settings.get("num-rounds", done)
        if done < asked:
            yield f"{summary.name}: only {done} of {asked} rounds were completed."
        yield from _lost_updates(summary)
        yield from _lost_states(summary)
        yield from _describe_references(summary)
    yield from _compare_with_largest_class(summaries)
    yield from _advise_initial_model(summaries)
    yield from _differences(
        "number of rounds", {s.name: str(s.num_rounds) for s in summaries}
    )
    yield from _differences(
        "number of clients",
        {s.name: str(s.num_clients) for s in summaries if s.num_clients},
    )
    for key in _TASK:
        values = {s.name: s.settings.get(key) for s in summaries}
        known = {
            name: str(value) for name, value in values.items() if value is not None
        }
        if not all(key in s.facets.sweep for s in summaries if s.name in known):
            yield from _differences(key, known)
    for summary in summaries:
        yield from _changes(summary)
    yield from describe_unlike_runs(summaries)
    devices = {s.name: " and ".join(s.devices) for s in summaries if s.devices}
    if len(set(devices.values())) == 1:
        yield f"Clients trained on: {next(iter(devices.values()))}."
    yield from _differences("the clients' devices", devices)


def _compare_with_largest_class(summaries: Sequence[Summary]) -> Iterator[str]:
    """Name the runs whose final model is no more accurate than a constant answer."""
    names: dict[float, list[str]] = {}
    rates: dict[str, None] = {}
    rounds: dict[str, None] = {}
    for summary in summaries:
        total = sum(summary.test_class_counts)
        if summary.is_text or not total:
            continue
        largest = max(summary.test_class_counts)
        num_correct = (total * summary.read_evaluations("accuracy")[:, -1]).round()
        if count := int((num_correct <= largest).sum()):
            name = summary.name
            if count < len(summary.runs):
                name += f" ({count} of {len(summary.runs)} seeds)"
            names.setdefault(largest / total, []).append(name)
            rates |= dict.fromkeys(_list_rates(summary.settings))
            rounds[f"--num-rounds {summary.num_rounds}"] = None
    for share, group in names.items():
        yield (
            f"Always predicting the largest class gives {share:.2%} accuracy. These "
            f"runs end no higher: {'; '.join(group)}."
        )
    if rounds:
        yield f"They may have had too few rounds: {', '.join(rounds)}."
    if rates:
        yield f"Their learning rates may not suit the task: {', '.join(rates)}."


def _advise_initial_model(summaries: Sequence[Summary]) -> Iterator[str]:
    """Name the option that saves a frozen base, if that is most of a downlink."""
    if any(
        row.has_compressed_downlink
        and row.settings.get("initial-model") != "seed"
        and row.total(FIRST_COPIES) > row.bytes_down_all / 2
        for row in summaries
    ):
        yield (
            "Most of the compressed downlink is each client's first copy of the frozen "
            "parameters. With --initial-model seed, the clients build them instead."
        )


def _list_rates(settings: Mapping[str, Any]) -> Iterator[str]:
    """Yield the flags of the learning rates that a run has used."""
    if "lr" in settings:
        yield f"--lr {settings['lr']:g}"
    strategy = STRATEGIES.get(settings.get("strategy", ""))
    if strategy is not None and strategy.lr_name is not None:
        yield f"--server-lr {settings['server-lr']:g}"


def _lost_states(summary: Summary) -> Iterator[str]:
    for entry in itertools.chain.from_iterable(summary.runs):
        if count := entry.get(LOST_STATE):
            yield (
                f"{summary.name}: {count} of the clients had lost their state at the "
                f"resume in round {entry['round'] + 1}, so the accuracy and the bytes "
                "differ from those of an uninterrupted run."
            )


def _describe_references(summary: Summary) -> Iterator[str]:
    """Say if the server lacked room for references, or had more than by default."""
    entries = [entry for rounds in summary.runs for entry in rounds]
    if count := sum(entry.get(EVICTED, 0) for entry in entries):
        yield (
            f"{summary.name}: the server had no room for {count} of the clients' "
            "references, so it sent more whole models. Free some disk space, or raise "
            f"{MAX_BYTES_VARIABLE}."
        )
    if size := max((entry.get(REFERENCE_BYTES, 0) for entry in entries), default=0):
        yield (
            f"{summary.name}: the references took up to {format_size(size)}. For "
            f"these savings, a deployment needs {MAX_BYTES_VARIABLE}={size} or more."
        )


def _lost_updates(summary: Summary) -> Iterator[str]:
    """Count the updates of all seeds that did not enter the model, and name rounds."""
    entries = [entry for rounds in summary.runs for entry in rounds]
    rejected = sum(entry.get("dropped", 0) for entry in entries)
    # Older result files know only of the rejected updates.
    lost = max(sum(entry.get("num_lost", 0) for entry in entries), rejected)
    if not lost:
        return
    used = sum(entry.get("num_replies", 0) for entry in entries) - rejected
    rounds = sorted(
        {e["round"] for e in entries if e.get("num_lost") or e.get("dropped")}
    )
    named = ", ".join(map(str, rounds[:_MAX_ROUNDS]))
    if len(rounds) > _MAX_ROUNDS:
        named += f" and {len(rounds) - _MAX_ROUNDS} more"
    yield (
        f"{summary.name}: {lost - rejected} missing and {rejected} rejected of "
        f"{used + lost} updates, in round{'s' if len(rounds) > 1 else ''} {named}; the "
        "run's log has the reasons."
    )


def _differences(what: str, values: Mapping[str, str]) -> Iterator[str]:
    if groups := format_groups(values):
        yield f"The rows differ in {what}: {groups}."


def _changes(summary: Summary) -> Iterator[str]:
    """Describe the settings that changed when a run was resumed from a checkpoint."""
    parts: list[Mapping[str, Any]] = [
        *summary.config.get("earlier", ()),
        dict(summary.config) | {"num_clients": summary.num_clients},
    ]
    for before, now in itertools.pairwise(parts):
        old, new = stored_settings(before), stored_settings(now)
        descriptions = [
            f"{key} {old[key]!r}, now {new[key]!r}"
            for key in changed_settings(old, new)
            if key not in DURATION_SETTINGS
        ]
        if before["num_clients"] != now["num_clients"]:
            descriptions.append(
                f"{before['num_clients']} clients, now {now['num_clients']}"
            )
        until = now["since"] - 1
        yield (
            f"{summary.name}: until round {until} the run had "
            f"{', '.join(descriptions)}."
        )
