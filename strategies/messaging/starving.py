"""Warns of a byte limit that is low enough to cost accuracy."""

from ..reporting.advice import Advice
from .budgets import Budgets

_STARVED = (
    "%s: the %sload limit of %s, %d bytes per round, leaves the weights less than a "
    "fifth of their usual bytes, so accuracy may suffer; raise the limit if you can"
)


def warn_of_starving(advice: Advice, budgets: Budgets) -> None:
    """Warn once in a run, if a limit has cut a client's last message that far."""
    if advice.has_logged(_STARVED):
        return
    for client, direction, budget in budgets:
        if budget.is_starved and budget.limit:
            advice.warn_once(_STARVED, direction, client, budget.limit)
