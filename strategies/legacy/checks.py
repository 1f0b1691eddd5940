"""Checks of legacy results, beyond those that `Inbox` applies to compressed replies.

A result may also arrive uncompressed, and Flower's legacy strategies validate nothing:
one odd result ends the run, or is silently averaged into the model.
"""

from __future__ import annotations

import inspect
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

import numpy as np
from flwr.common import Parameters

from fl_lowrank.errors import WireError
from fl_lowrank.feedback_state.update_statistics import read_num_examples
from fl_lowrank.flower.internals import NUMPY
from fl_lowrank.flower.npy import read_array
from fl_lowrank.legacy import wire

from ..inner.traits import unwrap_strategies

#: The parameters of an instruction, and those of its result.
Exchange: TypeAlias = tuple[Parameters, Parameters]

#: No genuine array has entries of this magnitude, unless it had them before.
_MAX_PLAUSIBLE = 1e18


def check_num_examples(number: Any) -> None:
    """Raise `WireError` unless a result's number of examples can be a weight."""
    read_num_examples({"": {"num_examples": float(number)}}, "num_examples")


def check_tensors(parameters: Parameters, *, is_requested: bool) -> None:
    """Check the parameters of a result that is uncompressed, or has been decompressed.

    ``is_requested`` tells whether the client was asked to compress them, and has not.

    Raises
    ------
    WireError
        If the parameters are damaged.
    """
    if wire.holds_reply(parameters.tensors):
        msg = (
            "its update is compressed, but answers no open request, or has the wrong "
            f"tensor_type {parameters.tensor_type!r:.50}"
        )
        raise WireError(msg)
    arrays = _read_arrays(parameters)
    if is_requested and arrays and all(x is not None for x in arrays):
        msg = (
            "expected a compressed update, found uncompressed arrays; nothing may "
            "replace the result of CompressedClient or CompressionMod"
        )
        raise WireError(msg)


def find_degenerate(exchanges: Sequence[Exchange]) -> Iterator[tuple[int, WireError]]:
    """Yield the results with new NaN, infinite or huge values, unless most agree."""
    found = [_degenerate_positions(*exchange) for exchange in exchanges]
    counts = Counter(position for positions in found for position in positions)
    for i, positions in enumerate(found):
        if strange := [p for p in positions if counts[p] <= max(len(found) / 2, 1)]:
            msg = (
                f"array {strange[0]}: finite values have become NaN, infinite or "
                "larger than 1e18; check whether the client's training has diverged"
            )
            yield i, WireError(msg)


def find_inconsistent(exchanges: Sequence[Exchange]) -> Iterator[tuple[int, WireError]]:
    """Yield the results whose shapes differ from those of most results.

    Only clients that received the same shapes are compared. Arrays after the received
    ones may have any shape, since apps append data there. In a tie, the received shapes
    win. If no two results agree, the app is left to judge them.
    """
    groups = defaultdict[Hashable, dict[int, tuple[Hashable, ...]]](dict)
    for i, (sent, returned) in enumerate(exchanges):
        count = len(sent.tensors)
        groups[_describe(sent, count)][i] = _describe(returned, count)
    for received, forms in groups.items():
        counts = Counter(forms.values())
        usual = max(counts, key=lambda form: (counts[form], form == received))
        if counts[usual] == 1 and usual != received:
            continue
        for i, form in forms.items():
            if form != usual:
                pairs = zip(form, usual, strict=False)
                own, most = next((a, b) for a, b in pairs if a != b)
                msg = (
                    f"it has {own}, but most results have {most}; return the same "
                    "shapes from all clients, or set linear=False if the strategy "
                    "handles different ones"
                )
                yield i, WireError(msg)


def uses_flower_aggregation(strategy: object) -> bool:
    """Return whether a strategy's results reach an ``aggregate_fit`` of Flower.

    As in the Message API, a custom aggregation receives results of any shape. Most
    legacy apps, however, override the method only to log or save what the inherited one
    returns. Such an override is recognized by its use of the name ``aggregate_fit``.
    """
    for layer in unwrap_strategies(strategy):
        for cls in type(layer).__mro__:
            method = vars(cls).get("aggregate_fit")
            if method is None or getattr(method, "__isabstractmethod__", False):
                continue
            if cls.__module__.startswith("flwr."):
                return True
            code = getattr(inspect.unwrap(method), "__code__", None)
            if code is None or "aggregate_fit" not in code.co_names:
                return False
    return False


def _read_arrays(parameters: Parameters) -> list[np.ndarray[Any, Any] | None]:
    """Return views of the numeric tensors; raise `WireError` if one is damaged."""
    if parameters.tensor_type != NUMPY:
        return [None] * len(parameters.tensors)
    return [read_array(data) for data in parameters.tensors]


def _read_sent_arrays(parameters: Parameters) -> list[np.ndarray[Any, Any] | None]:
    """Return views of the server's own tensors, which are not ours to reject."""
    with suppress(WireError):
        return _read_arrays(parameters)
    return []


def _describe(parameters: Parameters, count: int) -> tuple[str, ...]:
    """Describe the type, the number and the first ``count`` shapes of tensors."""
    shapes = (
        f"no numeric array at {i}" if x is None else f"shape {x.shape} at {i}"
        for i, x in enumerate(_read_sent_arrays(parameters)[:count])
    )
    kind = f"tensor_type {parameters.tensor_type!r:.50}"
    return f"{len(parameters.tensors)} arrays", kind, *shapes


def _degenerate_positions(sent: Parameters, returned: Parameters) -> list[int]:
    pairs = zip(_read_sent_arrays(sent), _read_arrays(returned), strict=False)
    return [
        i
        for i, (old, new) in enumerate(pairs)
        if old is not None and not _is_plausible(new) and _is_plausible(old)
    ]


def _is_plausible(x: np.ndarray[Any, Any] | None) -> bool:
    if x is None or not x.size or x.dtype.kind not in "fc":
        return True
    x = np.abs(x) if x.dtype.kind == "c" else x
    return float(x.min()) > -_MAX_PLAUSIBLE and float(x.max()) < _MAX_PLAUSIBLE
