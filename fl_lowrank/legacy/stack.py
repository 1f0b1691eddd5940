"""Finds the objects of Flower that are calling, which the legacy API does not pass."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from typing import Any


def calling_methods() -> Iterator[tuple[Any, Mapping[str, Any]]]:
    """Yield ``self`` and the locals of each calling method, innermost first."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_varnames[:1] == ("self",):
            yield frame.f_locals.get("self"), frame.f_locals
        frame = frame.f_back
