"""Temporary replacements of attributes of Flower and other packages.

The modules ``overrides`` of our strategies and clients make this unnecessary there.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from typing import Any
from unittest.mock import patch


class Patches(ExitStack):
    """A context that restores the attributes which it has replaced."""

    def replace(self, owner: object, name: str, value: object) -> None:
        """Set an attribute until the context ends."""
        self.enter_context(patch.object(owner, name, value, create=True))

    def intercept(self, owner: object, name: str, handler: Callable[..., Any]) -> None:
        """Replace a function by ``handler(function, ...)`` until the context ends."""
        self.replace(owner, name, wrap_function(getattr(owner, name), handler))


def wrap_function(
    function: Callable[..., Any], handler: Callable[..., Any]
) -> Callable[..., Any]:
    """Return a stand-in for a function, which calls ``handler(function, ...)``."""

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        return handler(function, *args, **kwargs)

    return call
