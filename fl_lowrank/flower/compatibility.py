"""Warnings and errors for a Flower release that lacks a private name in use here.

Flower may rename or move its private names in any release. Where Flower's public API
can stand in, the caller logs `warn_missing` and continues. Otherwise the caller raises
`missing_error`. Both name the last Flower release that is known to work.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from inspect import isfunction, unwrap
from logging import WARNING
from operator import attrgetter
from types import CodeType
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


@dataclass(frozen=True, eq=False)
class PrivateFunction:
    """A function of Flower whose locals are read from the call stack.

    Attributes
    ----------
    module, name : str
        Location in Flower.
    effects : mapping
        What the user loses without each local, as in `PrivateName`.
    """

    module: str
    name: str
    effects: Mapping[str, str]

    def check(self) -> None:
        """Warn once if Flower lacks the function, or one of the locals."""
        _check_function(self)

    def list_missing(self, code: CodeType) -> list[str]:
        """Return the locals that the function's code lacks, and warn once of each."""
        return _list_missing_locals(self, code)


@cache
def _check_function(function: PrivateFunction) -> None:
    try:
        found = attrgetter(function.name)(import_module(function.module))
    except ImportError, AttributeError:
        effects = ". ".join(dict.fromkeys(function.effects.values()))
        warn_missing(f"{function.module}.{function.name}", effects)
        return
    found = unwrap(found)
    # An app or its test may have replaced the function by one of its own.
    if isfunction(found) and found.__module__.startswith("flwr."):
        function.list_missing(found.__code__)


@cache
def _list_missing_locals(function: PrivateFunction, code: CodeType) -> list[str]:
    names = *code.co_varnames, *code.co_cellvars
    missing = [name for name in function.effects if name not in names]
    for name in missing:
        where = f"the local {name} of {function.module}.{function.name}"
        warn_missing(where, function.effects[name])
    return missing
