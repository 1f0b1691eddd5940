"""Lets a class complete old pickles without changing how its subclasses are copied."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def restore_state(
    target: object, state: Any, inherited: Callable[[Any], None] | None
) -> None:
    """Restore an object as `pickle` would if the caller defined no ``__setstate__``.

    ``inherited`` is the ``__setstate__`` of a later base class, such as an app's mixin.
    """
    if inherited is not None:
        inherited(state)
        return
    attributes, slots = state if isinstance(state, tuple) else (state, {})
    vars(target).update(attributes or {})
    for name, value in slots.items():
        setattr(target, name, value)
