"""What `Inbox` needs to know about legacy results.

A result may also arrive uncompressed, and Flower's legacy strategies validate nothing:
one odd result ends the run, or is silently averaged into the model.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from flwr.app import Message
from flwr.common import Parameters
from numpy.typing import NDArray

from fl_lowrank.errors import WireError
from fl_lowrank.feedback_state.update_statistics import read_num_examples
from fl_lowrank.flower.conversions import as_real
from fl_lowrank.flower.internals import NUMPY
from fl_lowrank.flower.npy import read_array
from fl_lowrank.legacy import wire
from fl_lowrank.plan.costs import ArrayCost

from ..aggregation.loop_inbox import LoopInbox
from ..incoming.matching import NO_REQUEST, PendingRequest, is_compressed
from ..incoming.replies import ParsedReply, ReceivedReply
from ..ledger import Entry

_AVERAGING = "FedAvg", "FedAvgM", "FedAdam", "FedYogi", "FedAdagrad"


class Exchange(NamedTuple):
    """The parameters of an instruction, their names, and those of its result."""

    sent: Parameters
    names: Sequence[str]
    returned: Parameters | None


@dataclass
class LegacyInbox(LoopInbox):
    """Checks the results of successful calls, compressed or not.

    Attributes
    ----------
    exchanges : Mapping
        The parameters of each successful call, by the ID of its message.
    masked_costs : Mapping
        Likewise, the bytes of each compressed reply to a secure aggregation.
    """

    exchanges: Mapping[str, Exchange]
    masked_costs: Mapping[str, Sequence[ArrayCost]]

    def _count_reply(self, pending: PendingRequest, reply: Message) -> Entry:
        costs = self.masked_costs.get(reply.metadata.reply_to_message_id)
        if costs is None:
            return super()._count_reply(pending, reply)
        sizes = {cost.name: cost.dense_bytes for cost in costs}
        entry = self.run_state.count_message(
            reply, "up", pending, sum(sizes.values()), sizes
        )
        self.run_state.ledger.add_arrays("up", costs)
        return entry

    def parse_reply(self, pending: PendingRequest, message: Message) -> ReceivedReply:
        """See `Inbox`. The arrays of an uncompressed result are named by position."""
        if is_compressed(message):
            return ParsedReply.parse(pending, message)
        if (exchange := self._find_exchange(message)) is None:
            return ReceivedReply(pending, message, frozenset())
        sent = read_valid_arrays(exchange.sent)
        returned = self._read_result(pending, message)
        names = exchange.names or [str(i) for i in range(len(sent))]
        return self.inspect_reply(
            pending, message, _name_arrays(names, sent), _name_arrays(names, returned)
        )

    def restore_evaluation_reply(
        self, pending: PendingRequest, message: Message
    ) -> Message:
        """See `Inbox`. The result of ``get_parameters`` counts as an evaluation too."""
        if self._find_exchange(message) is not None and not is_compressed(message):
            self._read_result(pending, message)  # raises if the result is invalid
        return super().restore_evaluation_reply(pending, message)

    def _find_exchange(self, message: Message) -> Exchange | None:
        return self.exchanges.get(message.metadata.reply_to_message_id)

    def _read_result(
        self, pending: PendingRequest, message: Message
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
        is_requested = pending.request is not NO_REQUEST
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


def _name_arrays(
    names: Sequence[str], arrays: Sequence[NDArray[Any] | None]
) -> dict[str, NDArray[Any]]:
    """Return the numeric arrays by name, with complex ones as real numbers."""
    return {
        name: as_real(x) if x.dtype.kind == "c" else x
        for name, x in zip(names, arrays, strict=False)
        if x is not None
    }


def _read_arrays(parameters: Parameters) -> list[NDArray[Any] | None]:
    """Return views of the numeric tensors; raise `WireError` if one is damaged."""
    if parameters.tensor_type != NUMPY:
        return [None] * len(parameters.tensors)
    return [read_array(data) for data in parameters.tensors]


def read_valid_arrays(parameters: Parameters) -> list[NDArray[Any] | None]:
    """Return views of the numeric tensors; only None if one is damaged."""
    with suppress(WireError):
        return _read_arrays(parameters)
    return [None] * len(parameters.tensors)
