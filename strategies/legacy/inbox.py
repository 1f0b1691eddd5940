"""What `Inbox` needs to know about legacy results.

A result may also arrive uncompressed, and Flower's legacy strategies validate nothing:
one odd result ends the run, or is silently averaged into the model.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from flwr.app import Message
from flwr.common import Parameters
from numpy.typing import NDArray

from fl_lowrank.errors import WireError
from fl_lowrank.feedback_state.update_statistics import read_num_examples
from fl_lowrank.flower.arrays import as_real
from fl_lowrank.flower.internals import NUMPY
from fl_lowrank.flower.npy import read_array
from fl_lowrank.legacy import wire

from ..aggregation.checks import find_minority
from ..aggregation.inbox import Inbox, Rejections
from ..inner.traits import unwrap_strategies
from ..matching import NO_REQUEST, PendingRequest, is_compressed
from ..replies import ParsedReply, ReceivedReply

Shapes = Sequence[tuple[int, ...] | None]  # None for an array that holds no numbers

_AVERAGING = "FedAvg", "FedAvgM", "FedAdam", "FedYogi", "FedAdagrad"


class Exchange(NamedTuple):
    """The parameters of an instruction, their names, and those of its result."""

    sent: Parameters
    names: Sequence[str]
    returned: Parameters | None


@dataclass
class LegacyInbox(Inbox):
    """Checks the results of successful calls, compressed or not.

    Attributes
    ----------
    exchanges : Mapping
        The parameters of each successful call, by the ID of its message.
    needs_equal_shapes : bool
        Whether the strategy can aggregate only results with the same shapes.
    """

    exchanges: Mapping[str, Exchange]
    needs_equal_shapes: bool

    def parse_reply(self, asked: PendingRequest, message: Message) -> ReceivedReply:
        """See `Inbox`. The arrays of an uncompressed result are named by position."""
        if is_compressed(message):
            return ParsedReply.parse(asked, message)
        if (exchange := self._find_exchange(message)) is None:
            return ReceivedReply(asked, message, frozenset())
        sides = _read_sent_arrays(exchange.sent), self._read_result(asked, message)
        names = exchange.names or [str(i) for i in range(len(sides[0]))]
        sent, returned = (
            {
                name: as_real(x) if x.dtype.kind == "c" else x
                for name, x in zip(names, side, strict=False)
                if x is not None
            }
            for side in sides
        )
        return ReceivedReply.inspect(asked, message, sent, returned)

    def restore_evaluation_reply(
        self, asked: PendingRequest, message: Message
    ) -> Message:
        """See `Inbox`. The result of ``get_parameters`` counts as an evaluation too."""
        if self._find_exchange(message) is not None and not is_compressed(message):
            self._read_result(asked, message)
        return super().restore_evaluation_reply(asked, message)

    def find_inconsistent(self, answers: Sequence[ReceivedReply]) -> Rejections:
        """Yield the results whose shapes differ from those of most results.

        Only clients that received the same shapes are compared. Arrays after the
        received ones may have any shape, since apps append data there.
        """
        groups = defaultdict[tuple[str, ...], dict[int, tuple[str, ...]]](dict)
        for i, answer in enumerate(answers if self.needs_equal_shapes else ()):
            if (exchange := self._find_exchange(answer.message)) is None:
                continue
            count = len(exchange.sent.tensors)
            if isinstance(answer, ParsedReply):
                form = _describe(NUMPY, _list_shapes(answer), count)
            else:
                form = _describe_parameters(exchange.returned or exchange.sent, count)
            groups[_describe_parameters(exchange.sent, count)][i] = form
        for received, group in groups.items():
            places, forms = list(group), list(group.values())
            as_sent = [form == received for form in forms]
            for odd, usual in find_minority(forms, as_sent).items():
                pairs = zip(forms[odd], forms[usual], strict=False)
                own, most = next((a, b) for a, b in pairs if a != b)
                msg = (
                    f"it has {own}, but most results have {most}; return the same "
                    "shapes from all clients, or set linear=False if the strategy "
                    "handles different ones"
                )
                yield places[odd], WireError(msg)

    def _find_exchange(self, message: Message) -> Exchange | None:
        return self.exchanges.get(message.metadata.reply_to_message_id)

    def _read_result(
        self, asked: PendingRequest, message: Message
    ) -> list[NDArray[Any] | None]:
        """Return the arrays of an uncompressed result; `WireError` if it is invalid."""
        read_num_examples(message.content.metric_records, "num-examples")
        parameters = self.exchanges[message.metadata.reply_to_message_id].returned
        if parameters is None:
            return []
        if wire.holds_reply(parameters.tensors):
            msg = (
                "its update is compressed, but answers no open request, or has the "
                f"wrong tensor_type {parameters.tensor_type!r:.50}"
            )
            raise WireError(msg)
        arrays = _read_arrays(parameters)
        is_requested = asked.request is not NO_REQUEST
        if is_requested and arrays and all(x is not None for x in arrays):
            msg = (
                "expected a compressed update, found uncompressed arrays; nothing may "
                "replace the result of CompressedClient or CompressionMod"
            )
            raise WireError(msg)
        return arrays


def is_flower_mean(strategy: object) -> bool:
    """Return whether only Flower's own code sees the results, and averages them."""
    method = getattr(strategy, "aggregate_fit", None)
    owner = getattr(method, "__qualname__", "").partition(".")[0]
    return owner in _AVERAGING and method.__module__.startswith("flwr.")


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


def _read_arrays(parameters: Parameters) -> list[NDArray[Any] | None]:
    """Return views of the numeric tensors; raise `WireError` if one is damaged."""
    if parameters.tensor_type != NUMPY:
        return [None] * len(parameters.tensors)
    return [read_array(data) for data in parameters.tensors]


def _read_sent_arrays(parameters: Parameters) -> list[NDArray[Any] | None]:
    """Return views of the server's own tensors, which are not ours to reject."""
    with suppress(WireError):
        return _read_arrays(parameters)
    return [None] * len(parameters.tensors)


def _list_shapes(answer: ParsedReply) -> Shapes:
    """Return the shapes that the arrays of a compressed result will have."""
    sent, parts, shapes = answer.asked.sent, answer.parts, []
    for name, t in parts.layout.items():
        is_same = sent.layout.get(name) == t
        shape = sent.arrays[name].shape if is_same else parts.dtype_and_shape(name)[1]
        shapes.append(None if name in answer.opaque else tuple(shape))
    return shapes


def _describe_parameters(parameters: Parameters, count: int) -> tuple[str, ...]:
    shapes = [None if x is None else x.shape for x in _read_sent_arrays(parameters)]
    return _describe(parameters.tensor_type, shapes, count)


def _describe(tensor_type: str, shapes: Shapes, count: int) -> tuple[str, ...]:
    """Describe the type, the number and the first ``count`` shapes of tensors."""
    described = (
        f"no numeric array at {i}" if shape is None else f"shape {shape} at {i}"
        for i, shape in enumerate(shapes[:count])
    )
    return f"{len(shapes)} arrays", f"tensor_type {tensor_type!r:.50}", *described
