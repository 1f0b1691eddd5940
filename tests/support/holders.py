"""Wrappers of an app, of either API, that only pass calls on to another strategy."""

from collections import defaultdict

from flwr.server.strategy import Strategy as LegacyStrategy
from flwr.serverapp.strategy import Strategy

#: For each way of holding: a function that returns the wrapper's attributes.
WAYS = {
    "strategy": lambda held: {"strategy": held},
    "attribute": lambda held: {"inner": held},
    "list": lambda held: {"parts": ["first", held]},
    "tuple": lambda held: {"parts": (held, 0.5)},
    "dict": lambda held: {"parts": defaultdict(list, main=held)},
    "key": lambda held: {"weights": {held: 0.5}},
    "nested": lambda held: {"inner": hold(held, "list")},
    "held wrapper": lambda held: {"inner": hold(held, "strategy")},
    "wrapped holder": lambda held: {"strategy": hold(held)},
}


def hold(strategy, way="attribute"):
    """Return a wrapper that refers to a strategy in one of `WAYS`, and to itself."""

    def forward(name):
        return lambda _, *args, **kwargs: getattr(strategy, name)(*args, **kwargs)

    base = LegacyStrategy if isinstance(strategy, LegacyStrategy) else Strategy
    methods = {name: forward(name) for name in base.__abstractmethods__}
    wrapper = type("Logged", (base,), methods)()
    vars(wrapper).update(WAYS[way](strategy), itself=[wrapper])
    return wrapper
