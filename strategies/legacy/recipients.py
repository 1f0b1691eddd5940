"""Tells whether Flower's own loop and client manager run a legacy strategy.

See `inner.recipients` for the rule. Flower does not tell a strategy which server calls
it, so the answer comes from the call stack. Anything unexpected there counts as custom.
"""

from __future__ import annotations

from collections.abc import Iterable

from flwr.server import Server, SimpleClientManager
from flwr.server.workflow import DefaultWorkflow

from fl_lowrank.flower.internals import calling_frames, owner_of

from ..inner.recipients import has_unmodified_methods, is_library_module

_SERVER_METHODS = "fit", "fit_round", "evaluate_round"
_WORKFLOW_METHODS = "__call__", "fit_workflow", "evaluate_workflow"


def is_flower_manager(manager: object) -> bool:
    """Return whether a client manager is Flower's own, which samples all alike."""
    return type(manager) is SimpleClientManager and has_unmodified_methods(
        manager, ("sample", "all")
    )


def list_grids(proxies: Iterable[object]) -> list[object]:
    """Return the Grids whose nodes have filled the client manager with some proxies."""
    grids = (getattr(proxy, "grid", None) for proxy in proxies)
    return list({id(grid): grid for grid in grids if grid is not None}.values())


def is_called_by_flower_loop() -> bool:
    """Return whether no code of the app lies between Flower's loop and the caller."""
    for frame in calling_frames():
        if not is_library_module(frame.f_globals.get("__name__", "")):
            return False
        if frame.f_code.co_name not in ("fit", "__call__"):
            continue
        owner = owner_of(frame)
        if type(owner) is Server:
            return has_unmodified_methods(owner, _SERVER_METHODS)
        if type(owner) is DefaultWorkflow:
            return has_unmodified_methods(owner, _WORKFLOW_METHODS)
    return False
