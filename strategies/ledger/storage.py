"""Converts a ledger's tables to and from the form in which a checkpoint holds them.

Tables are JSON strings or arrays, because a checkpoint stores metadata for each value.
"""

import json
from collections.abc import Iterable, Mapping
from itertools import zip_longest
from typing import Any, get_args

import numpy as np

from fl_lowrank.plan.causes import Cause
from fl_lowrank.plan.costs import ArrayCost
from fl_lowrank.plan.rules import Mode, Reason

from .rows import DIRECTIONS, PURPOSES, Breakdown, Entry, Kind, Totals

#: The attributes of a ledger that have one value for each round.
ROUND_TABLES = "seconds", "dropped", "gradients", "moments", "errors"


def save_counts(
    clients: Iterable[str],
    totals: Mapping[Kind, Totals],
    tables: Mapping[str, Mapping[int, Any]],
) -> dict[str, Any]:
    """Return the clients, the totals and the `ROUND_TABLES`, without the entries."""
    rows = [
        (round_, DIRECTIONS.index(direction), PURPOSES.index(purpose), *sums)
        for (round_, direction, purpose), sums in totals.items()
    ]
    width = len(get_args(Kind.__value__)) + len(Totals._fields)
    return {
        "clients": list(clients),
        "totals": np.array(rows, np.int64).reshape(len(rows), width),
        "tables": json.dumps({name: list(x.items()) for name, x in tables.items()}),
    }


def load_counts(plain: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `Ledger`, given the output of `upgrade_ledger`."""
    clients = plain["clients"]
    return {
        "entries": [
            Entry(round_, clients[i], DIRECTIONS[direction], PURPOSES[purpose], *sizes)
            for round_, i, direction, purpose, *sizes in plain["entries"].tolist()
        ],
        "totals": {
            (round_, DIRECTIONS[direction], PURPOSES[purpose]): Totals(*sums)
            for round_, direction, purpose, *sums in plain["totals"].tolist()
        },
        "clients": dict.fromkeys(clients),
        **{name: dict(rows) for name, rows in json.loads(plain["tables"]).items()},
    }


def save_breakdown(breakdown: Breakdown) -> dict[str, str]:
    """Return the bytes of each array, of each metric or config key, and of the rest."""
    arrays, causes = [], []
    for (direction, name, mode, reason, cause), sizes in breakdown.arrays.items():
        arrays.append((direction, name, mode, reason, *sizes))
        causes.append(None if cause is None else cause.name)
    return {
        "arrays": json.dumps(arrays),
        "causes": json.dumps(causes),
        "values": json.dumps([list(breakdown.values.items()), breakdown.without_entry]),
        "envelopes": json.dumps(breakdown.envelopes),
    }


def load_breakdown(plain: Mapping[str, Any]) -> Breakdown:
    """Restore the output of `save_breakdown`."""
    breakdown = Breakdown()
    causes = json.loads(plain["causes"])
    for row, key in zip_longest(json.loads(plain["arrays"]), causes):
        direction, name, mode, text, size, dense = row
        reason = Reason(text)
        cause = Cause.__members__.get(key)
        cost = ArrayCost(name, Mode(mode), reason, size, dense, cause)
        breakdown.add_arrays(direction, [cost])
    values, without_entry = json.loads(plain["values"])
    breakdown.values.update({tuple(kind): size for kind, size in values})
    breakdown.without_entry.update(without_entry)
    breakdown.envelopes.update(json.loads(plain["envelopes"]))
    return breakdown
