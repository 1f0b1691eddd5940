"""Keeps results of odd shapes from Flower's own aggregation, and from nothing else.

Flower's legacy strategies validate nothing: one such result ends the run, or is
silently averaged into the model. An app's own code may well expect different shapes.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from threading import RLock
from typing import Any

from flwr.common import Parameters

from ..incoming.checks import find_minority
from ..inner.held import unwrap_strategies
from .inbox import read_valid_arrays

#: The number, the type and the shapes of some tensors, in words.
type Form = tuple[str, ...]

_METHOD = "aggregate_fit"
_intercepting = RLock()


def describe_form(parameters: Parameters) -> Form:
    """Return the form of parameters."""
    shapes = [
        f"no numeric array at {i}" if x is None else f"shape {x.shape} at {i}"
        for i, x in enumerate(read_valid_arrays(parameters))
    ]
    kind = f"tensor_type {parameters.tensor_type!r:.50}"
    return f"{len(shapes)} arrays", kind, *shapes


def find_odd_forms(exchanges: Sequence[tuple[Form, Form]]) -> Iterator[tuple[int, str]]:
    """Yield the position of each result that differs from most, and how it differs.

    Each exchange has the forms of an instruction and of its result. Only clients that
    received the same form are compared. Arrays after the received ones may have any
    shape, since apps append data there.
    """
    groups = defaultdict[Form, dict[int, Form]](dict)
    for i, (sent, returned) in enumerate(exchanges):
        groups[sent][i] = returned[: len(sent)]
    for sent, group in groups.items():
        places = list(group)
        forms = list(group.values())
        for odd, usual in find_minority(forms, [f == sent for f in forms]).items():
            pairs = zip(forms[odd], forms[usual], strict=False)
            own, most = next((a, b) for a, b in pairs if a != b)
            msg = (
                f"it has {own}, but most results have {most}; return the same "
                "shapes from all clients, or set linear=False if the strategy "
                "handles different ones"
            )
            yield places[odd], msg


@contextmanager
def intercept_flower_aggregation(
    strategy: object, check: Callable[[Any, Any], None]
) -> Iterator[None]:
    """Call ``check(args, kwargs)`` when a strategy enters Flower's ``aggregate_fit``.

    An override may pad or group its results before it calls ``super()``, which no
    attribute of the instance can intercept. The methods of Flower's classes are
    therefore wrapped for this block; other instances are not affected.
    """
    layers = list(unwrap_strategies(strategy))

    def wrap(method: Callable[..., Any]) -> Callable[..., Any]:
        def aggregate_fit(self: object, *args: Any, **kwargs: Any) -> Any:
            if any(self is layer for layer in layers):
                check(args, kwargs)
            return method(self, *args, **kwargs)

        return aggregate_fit

    with _intercepting, ExitStack() as stack:
        for cls in {cls for layer in layers for cls in type(layer).__mro__}:
            if cls.__module__.startswith("flwr.") and _METHOD in vars(cls):
                stack.callback(setattr, cls, _METHOD, vars(cls)[_METHOD])
                setattr(cls, _METHOD, wrap(vars(cls)[_METHOD]))
        yield
