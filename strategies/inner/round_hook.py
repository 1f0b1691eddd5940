"""Tells a `CompressedGrid` when a loop of the app begins to configure a round.

The grid sees only messages, and by then ``configure_train`` has read and changed the
strategy's attributes.
"""

from collections.abc import Callable
from typing import Any
from weakref import WeakMethod

_METHOD = "configure_train"


class RoundHook:
    """Stands in for a strategy's ``configure_train``, and calls a method first.

    Parameters
    ----------
    strategy : object
        The strategy, which gets the hook as an attribute.
    callback : callable
        A bound method. The hook removes itself when that method's object is released.
    """

    def __init__(self, strategy: object, callback: Callable[[], None]) -> None:
        self._strategy = strategy
        self._callback = WeakMethod(callback, lambda _: self._remove())
        self._is_instance_attribute = _METHOD in vars(strategy)
        self.__wrapped__ = getattr(strategy, _METHOD)
        vars(strategy)[_METHOD] = self

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the callback, and then the strategy's own method."""
        if (callback := self._callback()) is not None:
            callback()
        return self.__wrapped__(*args, **kwargs)

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[object, ...]]:
        """Give a copy of the strategy the plain method, since it is not in the run."""
        return _unwrap, (self.__wrapped__,)

    def _remove(self) -> None:
        attributes = vars(self._strategy)
        if attributes.get(_METHOD) is not self:
            return
        if self._is_instance_attribute:
            attributes[_METHOD] = self.__wrapped__
        else:
            del attributes[_METHOD]


def add_round_hook(strategy: object, callback: Callable[[], None]) -> None:
    """Call a bound method before each ``configure_train``, in place of another hook."""
    if hasattr(strategy, _METHOD):  # a legacy strategy has none
        remove_round_hook(strategy)
        RoundHook(strategy, callback)


def remove_round_hook(strategy: object) -> None:
    """Give a strategy its own ``configure_train`` back, if it has a hook."""
    hook = getattr(strategy, "__dict__", {}).get(_METHOD)
    if isinstance(hook, RoundHook):
        hook._remove()


def _unwrap(method: Callable[..., Any]) -> Callable[..., Any]:
    return method
