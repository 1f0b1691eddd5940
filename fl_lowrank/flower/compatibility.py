"""Warnings and errors for a Flower release that lacks a private name in use here.

Flower may rename or move its private names in any release. Where Flower's public API
can stand in, the caller logs `warn_missing` and continues. Otherwise the caller raises
`missing_error`. Both name the last Flower release that is known to work.
"""

from dataclasses import dataclass
from functools import cache
from importlib import import_module
from logging import WARNING
from typing import Any

import flwr

from ..errors import MissingPackageError, log

#: The newest Flower release that the test suite runs with, see ``constraints.txt``.
LAST_TESTED = "1.47"


@cache  # one warning for each name in a process
def warn_missing(name: str, effect: str) -> None:
    """Log that Flower lacks the private ``name``, and the ``effect`` on the run."""
    log(WARNING, "%s", _describe(name, effect))


def missing_error(name: str, effect: str) -> MissingPackageError:
    """Return the error for a private ``name`` that has no fallback."""
    return MissingPackageError(_describe(name, effect))


def _describe(name: str, effect: str) -> str:
    return (
        f"fl-lowrank: expected {name} in Flower, but Flower {flwr.__version__} does "
        f"not have it. {effect}. Upgrade fl-lowrank, or install the last Flower that "
        f'is known to work: pip install "flwr=={LAST_TESTED}.*"'
    )


@dataclass(frozen=True)
class PrivateName:
    """A class or function that is imported from a private module of Flower.

    Attributes
    ----------
    module, name : str
        Location in Flower.
    effect : str
        What the user loses if the name is missing, as a sentence without a full stop.
    fallback : object, optional
        Replacement for a missing name. Without one, `load` raises.
    members : tuple of str
        Attributes that are used. The name counts as missing if one of them is.
    """

    module: str
    name: str
    effect: str
    fallback: Any = None
    members: tuple[str, ...] = ()

    def load(self) -> Any:
        """Import the name; if Flower lacks it, warn once and return the fallback.

        Raises
        ------
        MissingPackageError
            If Flower lacks the name and there is no fallback.
        """
        missing = f"{self.module}.{self.name}"
        try:
            found = getattr(import_module(self.module), self.name)
            for member in self.members:
                missing = f"{self.module}.{self.name}.{member}"
                getattr(found, member)
        except (ImportError, AttributeError) as error:
            if self.fallback is None:
                raise missing_error(missing, self.effect) from error
            warn_missing(missing, self.effect)
            return self.fallback
        return found
