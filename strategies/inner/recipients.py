"""Decides whether any client could have been sampled for any model of a run.

Only then does ``replays="auto"`` let the downlink pass a client through models that it
was not sent. The answer comes from whose code chooses the recipients, never from the
messages: a second group of clients may first appear in any round.

In the legacy API, an app also chooses recipients with its own ``Server``, client
manager or workflow, and once it sends a model in a call of its own.
"""

from __future__ import annotations

from collections.abc import Iterable
from inspect import getattr_static

from ..nodes.waiting import ForwardingGrid
from .held import unwrap_strategies

#: The methods through which a strategy chooses recipients or their models.
_CHOOSING_METHODS = (
    "start",
    "configure_train",
    "configure_fit",
    "configure_evaluate",
    "_construct_messages",
    "renewed",
)
#: Flower, and this library under the name that it was imported or vendored by.
_LIBRARIES = "flwr.", __name__.removesuffix("strategies.inner.recipients")


def samples_freely(strategy: object) -> bool:
    """Return whether no code of the app chooses a strategy's recipients."""
    layers = unwrap_strategies(strategy)
    return all(has_unmodified_methods(layer) for layer in layers)


def lists_all_nodes(grid: object) -> bool:
    """Return whether no code of the app decides which nodes a Grid lists."""
    if not has_unmodified_methods(grid, ("get_node_ids",)):
        return False
    return not isinstance(grid, ForwardingGrid) or lists_all_nodes(grid._grid)


def has_unmodified_methods(
    owner: object, names: Iterable[str] = _CHOOSING_METHODS
) -> bool:
    """Return whether an object has any such methods, and all are Flower's or ours."""
    # Without __getattr__, by which a wrapper of the app could return anything.
    found = [getattr_static(owner, name, None) for name in names]
    methods = [method for method in found if method is not None]
    return bool(methods) and all(map(_is_library_function, methods))


def is_library_module(name: str) -> bool:
    """Return whether a module belongs to Flower or to fl-lowrank."""
    return name.startswith(_LIBRARIES)


def _is_library_function(function: object) -> bool:
    # A patch with functools.wraps copies __module__, but not the globals.
    module = getattr(function, "__globals__", {}).get("__name__", "")
    wrapped = getattr(function, "__wrapped__", None)
    if wrapped is None:
        return is_library_module(module)
    is_known = is_library_module(module) or module == "contextlib"  # as a decorator
    return is_known and _is_library_function(wrapped)
