"""The exception of the simulations, and helpers for its messages."""

import re
from collections.abc import Collection, Mapping

from fl_lowrank.parsing import names

_COLOUR = re.compile(r"\x1b\[[0-9;]*m")


class SimulationError(Exception):
    """A run cannot start or continue; the message is one sentence for the user."""


def strip_colours(text: str) -> str:
    """Remove the colour codes from a message of Flower or Ray."""
    return _COLOUR.sub("", text)


def match_name(table: Collection[str], name: str, what: str) -> str:
    """Return the entry of a table that matches a name, in any accepted spelling.

    An unknown name raises `SimulationError`, which lists the valid entries. `what`
    names the setting in that message.
    """
    found = names.find(name, table)
    if found is None:
        raise SimulationError(
            f"unknown {what} {name!r}, choose one of {', '.join(table)}."
        )
    return found


def choose[Value](table: Mapping[str, Value], name: str, what: str) -> Value:
    """Return the value of the table entry that matches a name, in any spelling."""
    return table[match_name(table, name, what)]
