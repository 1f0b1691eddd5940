"""The labels of rows, with the arguments in which their compressors differ.

A canonical spec string omits default arguments. Folders keep that form, so that their
names do not depend on the other rows.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from inspect import signature

from fl_lowrank.compressors.registry import CLASSES
from fl_lowrank.errors import SpecError
from fl_lowrank.parsing.rules import trees_of
from fl_lowrank.parsing.syntax import Call, Chain

from .experiment import Run


def split_label(label: str) -> tuple[str, str]:
    """Split a label into the experiment's own row, and the values of repeated flags."""
    for comma in re.finditer(", ", label):
        row = label[: comma.start()]
        if row.count("(") == row.count(")"):
            return row, label[comma.end() :]
    return label, ""


def complete_labels(runs: Sequence[Run]) -> dict[str, str]:
    """Return each row's label, with the defaults of arguments that other rows set."""
    calls = {run.setting: list(_list_calls(run)) for run in runs}
    labels = {}
    for row, own in calls.items():
        others = (call for other in calls if other != row for call in calls[other])
        named = {(call.name, key) for call in others for key, _ in call.settings}
        label = row
        for call in own:
            complete = str(_add_defaults(call, named))
            label = complete.join(re.split(rf"\b{re.escape(str(call))}", label))
        labels[row] = label
    return labels


def _list_calls(run: Run) -> Iterator[Call]:
    """Yield the compressors of the spec strings in a run's label, outermost first."""
    trees: list[object] = []
    for spec in run.settings.uplink, run.settings.downlink:
        if spec in run.setting:
            with suppress(SpecError):  # such as "auto"
                trees += [tree for _, tree in trees_of(spec)]
    while trees:
        tree = trees.pop()
        if isinstance(tree, Chain):
            trees += tree.first, tree.rest
        elif isinstance(tree, Call):
            yield tree
            trees += [value for _, value in tree.settings]


def _add_defaults(call: Call, named: set[tuple[str, str]]) -> Call:
    given = dict(call.settings)
    settings = tuple(
        (key, given.get(key, parameter.default))
        for key, parameter in signature(CLASSES[call.name]).parameters.items()
        if key in given or ((call.name, key) in named and parameter.default is not None)
    )
    return replace(call, settings=settings)
