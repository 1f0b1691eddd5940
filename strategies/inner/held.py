"""Finds the strategies that a strategy wraps or holds, in either of Flower's APIs.

A strategy *wraps* the one in its attribute ``strategy``, and *holds* those in its other
attributes. A held strategy may be a mere fallback, so it counts only where overlooking
it would do harm: for differential privacy, for a server optimizer, and in checkpoints.

docs/how-to/privacy.md says how a held DP wrapper differs from a wrapped one.
"""

from abc import ABCMeta
from collections import deque
from collections.abc import Iterator
from typing import Any

#: More wrappers than any app nests. A mock has a further ``strategy`` at every depth.
_MAX_LAYERS = 32


class OutermostWrapper:
    """Marks `Compressed`, to which a strategy may refer, but which it never holds."""


def unwrap_strategies(strategy: object) -> Iterator[object]:
    """Yield a strategy and the strategies that it wraps, outermost first."""
    for _ in range(_MAX_LAYERS):
        if strategy is None:
            return
        yield strategy
        inner = getattr(strategy, "strategy", None)
        strategy = inner if hasattr(inner, "__dict__") else None  # or it is a label


def find_held_strategies(strategy: object) -> dict[str, object]:
    """Return the strategies that `unwrap_strategies` misses, by their paths.

    A path has the form ``inner.strategy`` or ``parts['a']``; of several paths to a
    strategy, the first counts. Only the attribute ``strategy`` can run the app's code.
    """
    layers = list(unwrap_strategies(strategy))
    seen = {id(layer) for layer in layers}
    holders = deque(("strategy." * depth, x) for depth, x in enumerate(layers))
    held = {}
    while holders:
        prefix, holder = holders.popleft()
        for path, found in _list_candidates(holder):
            for depth, layer in enumerate(unwrap_strategies(found)):
                if id(layer) in seen or issubclass(type(layer), OutermostWrapper):
                    break
                seen.add(id(layer))
                full_path = prefix + path + ".strategy" * depth
                held[full_path] = layer
                holders.append((f"{full_path}.", layer))
    return held


def _list_candidates(holder: object) -> Iterator[tuple[str, object]]:
    """Yield the strategies among an object's attributes, also in their containers."""
    for name, value in list(getattr(holder, "__dict__", {}).items()):
        if _is_strategy_class(type(value)):
            yield name, value
        for index, item in _list_items(value):
            if _is_strategy_class(type(item)):
                yield f"{name}[{index}]", item


def _list_items(value: Any) -> Iterator[tuple[object, object]]:
    """Yield a list's, tuple's or dict's items with indices, without calling overrides.

    ``isinstance`` would read the property ``__class__`` of a proxy.
    """
    if issubclass(type(value), list):
        yield from enumerate(list.__iter__(value))
    elif issubclass(type(value), tuple):
        yield from enumerate(tuple.__iter__(value))
    elif issubclass(type(value), dict):
        items = list(dict.items(value))  # which another thread may change
        for number, (key, item) in enumerate(items):
            yield f"key {number}", key
            # The text of another key, such as its address, could differ after a resume.
            yield repr(key) if type(key) in (str, int) else f"value {number}", item


def _is_strategy_class(cls: type) -> bool:
    """Return whether a class derives from the ``Strategy`` of either API."""
    return isinstance(cls, ABCMeta) and any(  # the first test is much faster
        base.__name__ == "Strategy" and base.__module__.startswith("flwr.")
        for base in cls.__mro__
    )
