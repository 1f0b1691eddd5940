"""Finds the grid and the model among the arguments of a strategy's own ``start``."""

from annotationlib import Format
from collections.abc import Callable, Mapping, Sequence
from inspect import Parameter, signature
from typing import Any

from flwr.app import ArrayRecord
from flwr.serverapp import Grid

from ..grid import can_send

#: The position or the keyword of an argument.
Key = int | str
_POSITIONAL = Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD


class StartArguments:
    """The arguments of one call of a ``start``, which may have any signature.

    Attributes
    ----------
    values : dict
        The arguments by their keys, in the order of the signature.
    """

    def __init__(
        self, start: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> None:
        parameters = signature(start, annotation_format=Format.FORWARDREF).parameters
        declared = {name: kwargs[name] for name in parameters if name in kwargs}
        self.values: dict[Key, Any] = dict(enumerate(args))
        self.values.update((declared | dict(kwargs)).items())
        positional = [x.name for x in parameters.values() if x.kind in _POSITIONAL]
        self._keys: dict[str, Key] = {name: name for name in (*parameters, *kwargs)}
        self._keys.update(zip(positional, range(len(args)), strict=False))

    def find_grids(self) -> list[Key]:
        """Return the keys of the grids; the one that trains comes first.

        An object that is no `Grid`, such as a proxy, counts only if no argument is a
        real one: a tracker or a mock may have every method too.
        """
        named = self._keys.get("grid")
        if real := [key for key, x in self.values.items() if isinstance(x, Grid)]:
            return sorted(real, key=lambda key: key != named)
        senders = [
            key for key, x in self.values.items() if not callable(x) and can_send(x)
        ]
        if named is not None and named in senders:
            return [named]
        return [key for key in senders if hasattr(self.values[key], "get_node_ids")][:1]

    def find_model(self) -> Key | None:
        """Return the key of ``initial_arrays``, or else of the first `ArrayRecord`.

        Further records, such as a teacher or frozen layers, are not the model.
        """
        records = [key for key, x in self.values.items() if isinstance(x, ArrayRecord)]
        if "initial_arrays" in self._keys:
            records = [key for key in records if key == self._keys["initial_arrays"]]
        return next(iter(records), None)

    def call(self, start: Callable[..., Any]) -> Any:
        """Call a function with the present values."""
        args = [x for key, x in self.values.items() if isinstance(key, int)]
        kwargs = {key: x for key, x in self.values.items() if isinstance(key, str)}
        return start(*args, **kwargs)
