"""Makes the settings and the inner strategy's attributes those of `Compressed`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum, auto
from inspect import isdatadescriptor
from typing import Any
from weakref import WeakMethod


class Owner(Enum):
    """Where an assignment to a wrapper goes."""

    WRAPPER = auto()
    INNER = auto()
    SETTINGS = auto()


class Namespace(dict[str, Any]):
    """A wrapper's ``__dict__``, in which a lookup also finds the forwarded attributes.

    ``patch.object`` and pytest's ``monkeypatch`` restore what they find there. They
    undo other patches by deleting the attribute, which would lose the original value.
    """

    def __init__(
        self, own: Mapping[str, Any], find_owner: Callable[[str], Owner]
    ) -> None:
        super().__init__(own)
        self._find_owner = WeakMethod(find_owner)  # a cycle would keep the run alive

    def __missing__(self, name: str) -> Any:
        find_owner = self._find_owner()
        owner = Owner.WRAPPER if find_owner is None else find_owner(name)
        if owner is Owner.INNER:
            inner = self["inner"]
            if isdatadescriptor(getattr(type(inner), name, None)):  # as a property is
                return getattr(inner, name)
            return getattr(inner, "__dict__", {})[name]
        if owner is Owner.SETTINGS:
            return self["_keywords"][name]  # so that a default stays a default
        raise KeyError(name)

    def get(self, name: str, default: Any = None, /) -> Any:
        """Return an own or a forwarded attribute, or else ``default``."""
        try:
            return self[name]
        except KeyError:
            return default

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (), None, None, iter(self.items())
