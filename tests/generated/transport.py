"""The network of a generated app, which injects its faults and counts its bytes."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable
from copy import deepcopy

from flwr.app import Array, Context, Message, RecordDict

from fl_lowrank.legacy.wire import REQUEST_TYPE, unpack_request
from fl_lowrank.tools.testing import (
    DUPLICATED,
    LOST,
    Fault,
    Faults,
    LoopbackGrid,
    TimedGrid,
    late,
)
from tests.generated.app import LOSSES, App
from tests.generated.behaviors import Model
from tests.generated.clients import Clients
from tests.generated.record import Call, Transfer
from tests.legacy.federation import LocalProxy


class ServerKilled(Exception):
    """Ends the server after the clients have trained, before it aggregates."""


def _count_bytes(arrays: Iterable[Array]) -> int:
    """Count the bytes of a record; Flower sends equal arrays once."""
    return sum(map(len, {array.data for array in arrays}))


def _count_dense_bytes(model: Model) -> int:
    distinct = {(x.dtype, x.shape, x.tobytes()): x for x in model.values()}
    return sum(x.nbytes for x in distinct.values())


def _count_dense_reply(app: App, call: Call) -> int:
    """Count a reply's arrays in the precision that they were received in."""
    trained = call.trained | {
        i: call.received[i] for i in app.select_arrays("personal")
    }
    sent, returned = (
        [(x.dtype.kind, x.shape) for x in model.values()]
        for model in (call.received, trained)
    )
    if sent == returned:
        # The server assumes that the same arrays are equal as in the request.
        pairs = call.sent.items()
        return _count_dense_bytes(
            {i: x.astype(call.received[i].dtype) for i, x in pairs}
        )
    old = {i: x for i, x in call.received.items() if x.dtype.kind == "f"}
    return sum(
        y.size * (old.get(i, y) if y.dtype.kind == "f" else y).itemsize
        for i, y in trained.items()
    )


class _Network(Faults):
    """The faults of the current exchange, by client, and the order of arrivals."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.faults: dict[int, Fault] = {}

    def at(self, exchange, node, attempt):
        return self.faults.get(node, Fault())

    def shuffle(self, exchange, direction, arrivals):
        self.rng.shuffle(arrivals)


class WatchedGrid(LoopbackGrid):
    """The grid of the synchronous front ends of the Message API.

    Attributes
    ----------
    fatal_round : int
        The round whose replies kill the server, once.
    """

    def __init__(self, clients: Clients, **options) -> None:
        app = clients.app
        super().__init__(
            clients.create_client_app(),
            app.num_clients,
            faults=_Network(app.seed),
            raise_errors=True,
            **options,
        )
        self.clients, self.record = clients, clients.record
        self.fatal_round = 0
        self.round = 0
        self.on_reply = self._count_reply

    def number_job(self, client: int) -> int:
        """Return the number by which a `Mishap` refers to a training job."""
        return self.round

    def select_fault(self, mishaps: set[str]) -> Fault:
        if "lost request" in mishaps:
            return Fault(request=LOST)
        if "crash" in mishaps:
            return Fault(crash="before_save")
        crash = "after_reply" if "crash after reply" in mishaps else None
        # Plain Flower never sees a late or repeated reply, and a server that has
        # stopped sees no late one.
        app = self.record.app
        is_last = self.round == app.resume_after + app.is_killed
        if "late reply" in mishaps and self.clients.compresses and not is_last:
            return Fault(reply=late(1), crash=crash)
        if mishaps.intersection(LOSSES):
            return Fault(reply=LOST, crash=crash)
        if "repeated reply" in mishaps and self.clients.compresses:
            return Fault(reply=DUPLICATED, crash=crash)
        return Fault(crash=crash)

    def dispatch(self, requests):
        self.faults.faults.clear()
        for message in requests:
            if message.content.array_records:
                self._prepare_request(message)
        return super().dispatch(requests)

    def _prepare_request(self, message: Message) -> None:
        node, purpose = message.metadata.dst_node_id, message.metadata.message_type
        self.round = message.content["config"]["server-round"]
        size = _count_bytes(message.content["arrays"].values())
        client = self.node_ids.index(node)
        self.clients.request_bytes[client] = size
        dense = _count_dense_bytes(self.clients.select_model(client))
        self.record.transfers.append(Transfer(self.round, "down", purpose, size, dense))
        if purpose == "train":
            mishaps = self.record.app.find_mishaps(client, self.number_job(client))
            self.faults.faults[client] = self.select_fault(mishaps)
            self.clients.prepare_job(client, self.contexts[node], mishaps)

    def is_awaited(self, call_number: int) -> bool:
        call = self.record.calls[call_number]
        mishaps = self.record.app.find_mishaps(call.client, call.round)
        return "late reply" not in mishaps

    def collect(self, wanted, message_ids):
        if self.round == self.fatal_round > 0:
            self.fatal_round = 0
            # The replies are fetched, and die with the server.
            self.on_reply = None
            super().collect(wanted, message_ids)
            self.on_reply = self._count_reply
            raise ServerKilled
        return super().collect(wanted, message_ids)

    def _count_reply(self, reply: Message) -> None:
        if reply.has_error() or not reply.content.array_records:
            return
        number = reply.content["metrics"]["call"]
        call = self.record.calls[number]
        if call.has_arrived:  # a repeated reply counts once
            return
        call.has_arrived = self.is_awaited(number)
        purpose = "train" if call.has_arrived else "late"
        size = call.bytes_up = _count_bytes(reply.content["arrays"].values())
        dense = _count_dense_reply(self.record.app, call)
        self.record.transfers.append(Transfer(self.round, "up", purpose, size, dense))


class WatchedTimedGrid(WatchedGrid, TimedGrid):
    """The grid of FedBuff. Clients differ in speed, and no two jobs end together."""

    #: Virtual seconds after which a job is lost.
    TIMEOUT = 3600.0

    def __init__(self, clients: Clients) -> None:
        super().__init__(clients, seconds=lambda client: 700.0 * (client + 1.1) ** 0.5)
        self.num_jobs: Counter[int] = Counter()

    def number_job(self, client: int) -> int:
        self.num_jobs[client] += 1
        return self.num_jobs[client]

    def select_fault(self, mishaps: set[str]) -> Fault:
        # A reply after the timeout has expired, and is lost.
        return super().select_fault({m.replace("late", "lost") for m in mishaps})

    def is_awaited(self, call_number: int) -> bool:
        return True


class WatchedProxy(LocalProxy):
    """The connection to a legacy client, where a late reply is a timeout too."""

    def __init__(self, clients: Clients, index: int) -> None:
        self.context = Context(1, index + 2, {"partition-id": index}, RecordDict(), {})
        super().__init__(
            str(index), lambda: clients.create_legacy_client(index, self.context)
        )
        self.clients, self.record, self.index = clients, clients.record, index

    def connect_again(self) -> WatchedProxy:
        """Return a new connection to the same client."""
        proxy = WatchedProxy(self.clients, self.index)
        proxy.context = self.context
        return proxy

    def _count_instruction(self, ins, purpose: str) -> None:
        tensors = ins.parameters.tensors
        size = sum(map(len, set(tensors)))
        if ins.parameters.tensor_type == REQUEST_TYPE:
            size = _count_bytes(unpack_request(tensors)[1].values())
        self.clients.request_bytes[self.index] = size
        app = self.record.app
        model = self.clients.select_model(self.index)
        if app.uplink != "identity()" or app.select_arrays("uplink rule"):
            # With a lossy uplink, floats are sent in their initial dtypes.
            floats = (i for i in model if app.arrays[i].dtype.startswith("float"))
            floats = [i for i in floats if app.arrays[i].is_float]
            model = model | {i: model[i].astype(app.arrays[i].dtype) for i in floats}
        dense = _count_dense_bytes(model)
        round_ = ins.config["server-round"]
        self.record.transfers.append(Transfer(round_, "down", purpose, size, dense))

    def evaluate(self, ins, timeout, group_id):
        self._count_instruction(ins, "evaluate")
        with self.clients.watch_state(self.index):
            return super().evaluate(ins, timeout, group_id)

    def fit(self, ins, timeout, group_id):
        self._count_instruction(ins, "train")
        round_ = ins.config["server-round"]
        mishaps = self.record.app.find_mishaps(self.index, round_)
        self.clients.prepare_job(self.index, self.context, mishaps)
        saved = deepcopy(self.context.state)
        if "lost request" in mishaps:
            raise TimeoutError
        with self.clients.watch_state(self.index):
            result = super().fit(ins, timeout, group_id)
        if self.index in self.clients.crashing:
            self.context.state = saved
        if mishaps.intersection(LOSSES):
            raise TimeoutError
        if "call" in result.metrics:
            call = self.record.calls[result.metrics["call"]]
            call.has_arrived = True
            size = call.bytes_up = sum(map(len, set(result.parameters.tensors)))
            dense = _count_dense_reply(self.record.app, call)
            self.record.transfers.append(Transfer(round_, "up", "train", size, dense))
        return result
