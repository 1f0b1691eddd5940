"""An oracle for the models that clients decode from a compressed downlink.

The oracle reads the messages that reach the clients, and applies their deltas in NumPy,
so it knows every reference model of the run. It compares these bit for bit with each
client's copy, the model that the app receives, and the server's copy.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import numpy as np
from flwr.app import ArrayRecord, Context, Message

from fl_lowrank.clients.storage import default
from fl_lowrank.downlink.delta import split_delta
from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.downlink.reference_model import ZERO_MODEL
from fl_lowrank.downlink.server import Downlink
from fl_lowrank.feedback_state.client import ClientState
from fl_lowrank.flower.arrays import record_to_tensors
from fl_lowrank.flower.internals import ClientAppCallable
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.model.corrections import Corrections
from fl_lowrank.model.exact_arrays import split_lossy_and_exact
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import REQUEST_KEY
from tests.strategies.federation import run_state_of

Arrays = dict[str, np.ndarray]


def downlink_of(strategy: Compressed) -> Downlink:
    downlink = run_state_of(strategy).downlink
    assert isinstance(downlink, Downlink)
    return downlink


def broadcast_in(message: Message) -> Broadcast | None:
    """Read the compressed model of a message, if there is one."""
    for record in message.content.array_records.values():
        if REQUEST_KEY in record:
            return Broadcast.unpack(record[REQUEST_KEY].data)
    return None


class ReferenceOracle:
    """Tracks the reference models of one run; place `mod` after `CompressionMod`.

    Attributes
    ----------
    references : dict
        The lossy arrays of every reference model, by fingerprint.
    counts : Counter
        The number of messages and deltas, by kind.
    trained : list of (partition, received arrays)
        In order.
    """

    def __init__(self, grid: LoopbackGrid, model: ArrayRecord) -> None:
        tensors = record_to_tensors(model)
        self.names = list(tensors)
        self.layout, self.exact = split_lossy_and_exact(layout_of(tensors))
        zeros = {k: x.numpy() * 0 for k, x in tensors.items() if k in self.layout}
        self.references: dict[int, Arrays] = {ZERO_MODEL: zeros}
        self.counts: Counter[str] = Counter()
        self.trained: list[tuple[int, Arrays]] = []
        self.grid = grid
        self._expected: dict[str, Arrays] = {}
        self._exact_arrays: Arrays = {}
        grid.on_request = self._observe

    def _observe(self, message: Message) -> None:
        """Compute the model that a client should decode from a message."""
        sent = broadcast_in(message)
        if sent is None:
            self.counts["other"] += 1
            return
        model: Arrays = {}
        if sent.is_uncompressed:
            self.counts["whole"] += 1
            (record,) = message.content.array_records.values()
            model = {k: a.numpy() for k, a in record.items() if k != REQUEST_KEY}
            self._add_reference(sent.reference, {k: model[k] for k in self.layout})
            self._exact_arrays = {k: model[k] for k in self.exact}
        self.counts["links"] += len(sent.links)
        ends = [link.before for link in sent.links[1:]] + [sent.reference]
        for link, end in zip(sent.links, ends, strict=False):
            self._add_reference(end, self._apply_delta(link.before, link.data))
        if sent.exact:
            same = sent.manifest.unchanged  # as in the last uncompressed model
            new = {name: t for name, t in self.exact.items() if name not in same}
            found = ModelCodec.decode(sent.exact, new)
            model = {k: self._exact_arrays[k] for k in same}
            model |= {k: v.numpy() for k, v in found.items()}
        if sent.rest:
            self.counts["steps"] += 1
            model |= self._apply_delta(sent.reference, sent.rest)
        else:
            model |= self.references[sent.reference]
        self._expected[message.metadata.message_id] = model

    def _apply_delta(self, before: int, data: bytes) -> Arrays:
        reference, (packed, update) = self.references[before], split_delta(data)
        change = ModelCodec.decode(update, self.layout)
        added = {
            k: (v.astype(change[k].numpy().dtype) + change[k].numpy()).astype(v.dtype)
            for k, v in reference.items()
        }
        corrections = Corrections(packed, self.layout, reference)
        return added | {k: own.apply(added[k]) for k, own in corrections.items()}

    def _add_reference(self, number: int, arrays: Arrays) -> None:
        assert_bitwise_equal(self.references.setdefault(number, arrays), arrays)

    def mod(
        self, message: Message, context: Context, call_next: ClientAppCallable
    ) -> Message:
        """Check the model that the app receives."""
        (record,) = message.content.array_records.values()
        given = {k: a.numpy() for k, a in record.items()}
        expected = self._expected[message.metadata.message_id]
        assert list(given) == self.names
        assert_bitwise_equal(given, expected)
        partition = int(context.node_config["partition-id"])
        if message.metadata.message_type == "train":
            self.trained.append((partition, given))
        return call_next(message, context)

    def check_clients(
        self, load: Callable[[Context], ClientState | None] | None = None
    ) -> int:
        """Check each client's reference model, and return how many clients have one."""
        num_kept = 0
        for context in self.grid.contexts.values():
            memory = (load or load_reference)(context)
            if memory is not None:
                num_kept += 1
                kept = {k: memory.tensors[k].numpy() for k in self.layout}
                assert_bitwise_equal(kept, self.references[memory.base])
        return num_kept

    def check_server(self, downlink: Downlink) -> None:
        """Check the server's copy of the reference that each client was last sent."""
        assert downlink.clients
        for client in downlink.clients:
            own = read_reference(downlink, client)
            known = downlink.store.references[downlink.clients[client].sent].fingerprint
            assert_bitwise_equal(own, self.references[known])


def read_reference(downlink: Downlink, client: str = "partition-0") -> Arrays:
    reference = downlink.store.references[downlink.clients[client].sent]
    return {name: x.numpy() for name, x in downlink.store.read(reference).items()}


def load_reference(context: Context) -> ClientState | None:
    return default.load_from_context(context, default.REFERENCE_KEY)


def assert_bitwise_equal(a: Arrays, b: Arrays) -> None:
    assert a.keys() == b.keys()
    for name, value in a.items():
        assert (value.dtype, value.shape) == (b[name].dtype, b[name].shape), name
        assert value.tobytes() == b[name].tobytes(), name
