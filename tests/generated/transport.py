"""The network of a generated app, which injects its faults and counts its bytes."""

import random
from collections import Counter
from collections.abc import Iterable, Mapping
from copy import deepcopy

from flwr.app import Array, Context, Message, RecordDict
from flwr.server import SimpleClientManager

from fl_lowrank.downlink.message import Broadcast
from fl_lowrank.legacy.wire import REQUEST_TYPE, unpack_request
from fl_lowrank.tools.testing import (
    DUPLICATED,
    LOST,
    Fault,
    Faults,
    LoopbackGrid,
    TimedGrid,
)
from fl_lowrank.wire.requests import REQUEST_KEY, Request
from tests.generated.app import CRASHES, DELAYS, LOSSES, App
from tests.generated.behaviors import Model
from tests.generated.clients import Clients
from tests.generated.record import Call, Job, Node, Parcel, Record, Transfer
from tests.support.legacy_runs import LocalProxy
from tests.support.limited_fleet import count_bytes
from tests.support.record_watch import take_snapshot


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
        # Only arrays that were equal in the request, and still are, count once.
        distinct = {
            (x.dtype, x.shape, x.tobytes(), trained[i].tobytes()): call.received[i]
            for i, x in call.sent.items()
        }
        return sum(x.nbytes for x in distinct.values())
    old = {i: x for i, x in call.received.items() if x.dtype.kind == "f"}
    return sum(
        y.size * (old.get(i, y) if y.dtype.kind == "f" else y).itemsize
        for i, y in trained.items()
    )


def _count_request(
    clients: Clients, job: Job, others: Mapping, size: int, dense: int
) -> None:
    """Record a message of a job. Plain Flower would have sent only the first.

    ``others`` is what the message holds beside the model.
    """
    transfer = Transfer(job.round, "down", job.purpose, size, 0 if job.sizes else dense)
    clients.record.transfers.append(transfer)
    job.sizes.append(size)
    job.contents.append(take_snapshot(others))
    job.is_answered = False


def _change_notes(record: Record, jobs: Iterable[Job]) -> None:
    """Change the app's records after their messages have left, as a thread may."""
    with record.watch.editing():
        for job in jobs:
            job.notes["stage"] += 1


class _Network(Faults):
    """The faults of the current exchange, by node, and the order of arrivals."""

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
        app, nodes = clients.app, clients.fleet.nodes
        if len(nodes) > app.num_clients:  # otherwise the grid is like a simulation
            options["node_configs"] = [
                {"partition-id": node.client, "node": node.index} for node in nodes
            ]
        super().__init__(
            clients.create_client_app(),
            len(nodes),
            faults=_Network(app.seed),
            raise_errors=True,
            **options,
        )
        self.clients, self.record = clients, clients.record
        self.fatal_round = 0
        self.round = 0
        self.on_reply = self._count_reply
        self._jobs: dict[str, Job] = {}  # by the ID of their last message

    def connect_clients(self, round_: int) -> None:
        self.clients.fleet.replace_nodes(
            round_, lambda node: self.contexts[self.node_ids[node.index]]
        )
        connected = self.record.app.list_connected_clients(round_)
        self.offline = set(self.node_ids) - set(self.list_node_ids(connected))

    def list_node_ids(self, clients: Iterable[int]) -> list[int]:
        """Return the IDs of the nodes that now report some clients' keys."""
        return [self.node_ids[self.clients.fleet.current[c].index] for c in clients]

    def find_node(self, node_id: int) -> Node:
        return self.record.nodes[self.node_ids.index(node_id)]

    def number_job(self, job: Job) -> int:
        """Return the number by which a `Mishap` refers to a job."""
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
        is_held = "late reply" in mishaps and mishaps.isdisjoint(DELAYS)
        if is_held and self.clients.compresses and not is_last:
            return Fault(crash=crash)  # `collect` holds the reply back
        if mishaps.intersection(LOSSES):
            return Fault(reply=LOST, crash=crash)
        if "repeated reply" in mishaps and self.clients.compresses:
            return Fault(reply=DUPLICATED, crash=crash)
        return Fault(crash=crash)

    def dispatch(self, requests):
        self.faults.faults.clear()
        with_models = [m for m in requests if m.content.array_records]
        jobs = [self._prepare_request(message) for message in with_models]
        message_ids = super().dispatch(requests)
        _change_notes(self.record, jobs)
        self._jobs = {key: job for key, job in self._jobs.items() if job not in jobs}
        for message, job in zip(with_models, jobs, strict=True):
            self._jobs[message.metadata.message_id] = job
        return message_ids

    def _prepare_request(self, message: Message) -> Job:
        config, metadata = message.content["config"], message.metadata
        job = self.record.jobs[config["job"]]
        if not job.sizes:
            self.round = config["server-round"]
            context = self.contexts[metadata.dst_node_id]
            node = self.find_node(metadata.dst_node_id)
            self.clients.begin_job(job, node, self.round, self.number_job(job), context)
        size = _count_bytes(message.content["arrays"].values())
        others = {key: x for key, x in message.content.items() if key != "arrays"}
        _count_request(self.clients, job, others, size, _count_dense_bytes(job.model))
        expiry = metadata.created_at + metadata.ttl
        if self.record.app.is_deployed and REQUEST_KEY in config:  # it may last longer
            expiry = Request.unpack(config[REQUEST_KEY]).deadline
        job.deadlines.append(expiry)
        if packed := message.content["arrays"].get(REQUEST_KEY):
            job.references.append(Broadcast.unpack(packed.data).reference)
        job.parcels.append(Parcel("down", count_bytes(message), packed))
        self.faults.faults[job.node.index] = self.select_fault(job.mishaps)
        return job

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

        def has_arrived(request) -> bool:
            job = self._jobs.get(request.message_id)
            if job is None or "late reply" not in job.mishaps:
                return wanted(request)
            # A loop that polls never asks for the replies of an earlier round.
            is_asked = wanted(request) and not self.record.app.polls
            return is_asked and job.round != self.round

        return super().collect(has_arrived, message_ids)

    def _count_reply(self, reply: Message) -> None:
        job = self._jobs.get(reply.metadata.reply_to_message_id)
        if job and reply.metadata.src_node_id == self.node_ids[job.node.index]:
            job.is_answered = True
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
        seconds = [700.0 * (node.client + 1.1) ** 0.5 for node in clients.fleet.nodes]
        super().__init__(clients, seconds=seconds)
        self.num_jobs: Counter[int] = Counter()

    def number_job(self, job: Job) -> int:
        if job.purpose == "train":
            self.num_jobs[job.client] += 1
        return self.num_jobs[job.client]

    def select_fault(self, mishaps: set[str]) -> Fault:
        # A reply after the timeout has expired, and is lost.
        lost = {mishap.replace("late reply", "lost reply") for mishap in mishaps}
        return super().select_fault(lost)

    def is_awaited(self, call_number: int) -> bool:
        return True


class WatchedProxy(LocalProxy):
    """The connection to a legacy client, where a late reply is a timeout too."""

    def __init__(self, clients: Clients, node: Node) -> None:
        config = {"partition-id": node.client}
        self.context = Context(1, node.index + 2, config, RecordDict(), {})
        super().__init__(
            str(node.index), lambda: clients.create_legacy_client(node, self.context)
        )
        self.clients, self.record = clients, clients.record
        self.node, self.index = node, node.client

    def connect_again(self) -> WatchedProxy:
        """Return a new connection to the same node."""
        proxy = WatchedProxy(self.clients, self.node)
        proxy.context = self.context
        proxy.cid = f"{self.cid}+"
        return proxy

    def _count_instruction(self, ins) -> Job:
        job = self.record.jobs[ins.config["job"]]
        if not job.sizes:
            round_ = ins.config["server-round"]
            self.clients.begin_job(job, self.node, round_, round_, self.context)
        tensors = ins.parameters.tensors
        size = sum(map(len, set(tensors)))
        packed = None
        if ins.parameters.tensor_type == REQUEST_TYPE:
            arrays = unpack_request(tensors)[1]
            size, packed = _count_bytes(arrays.values()), arrays.get(REQUEST_KEY)
        job.parcels.append(Parcel("down", sum(map(len, tensors)), packed))
        app = self.record.app
        model = job.model
        if not app.has_lossless_uplink:
            # With a lossy uplink, floats are sent in their initial dtypes.
            floats = (i for i in model if app.arrays[i].dtype.startswith("float"))
            floats = [i for i in floats if app.arrays[i].is_float]
            model = model | {i: model[i].astype(app.arrays[i].dtype) for i in floats}
        _count_request(self.clients, job, ins.config, size, _count_dense_bytes(model))
        return job

    def evaluate(self, ins, timeout, group_id):
        job = self._count_instruction(ins)
        with self.clients.watch_state(self.node):
            result = super().evaluate(ins, timeout, group_id)
        _change_notes(self.record, [job])
        return result

    def fit(self, ins, timeout, group_id):
        job = self._count_instruction(ins)
        round_, mishaps = job.round, job.mishaps
        saved = deepcopy(self.context.state)
        if "lost request" in mishaps:
            raise TimeoutError
        with self.clients.watch_state(self.node):
            result = super().fit(ins, timeout, group_id)
        _change_notes(self.record, [job])
        job.parcels.append(Parcel("up", sum(map(len, result.parameters.tensors))))
        if mishaps.intersection(CRASHES):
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


class LegacyNetwork:
    """The connections of all legacy clients, and the manager of the present server."""

    def __init__(self, clients: Clients) -> None:
        self.app, self.fleet = clients.app, clients.fleet
        self.proxies = {node: WatchedProxy(clients, node) for node in self.fleet.nodes}
        self.manager = SimpleClientManager()

    def connect_clients(self, round_: int) -> None:
        self.fleet.replace_nodes(round_, lambda node: self.proxies[node].context)
        clients = self.app.list_connected_clients(round_)
        connected = [self.fleet.current[client] for client in clients]
        for node, proxy in self.proxies.items():
            if node not in connected:
                self.manager.unregister(proxy)
            elif proxy.cid not in self.manager.all():
                self.proxies[node] = proxy.connect_again()
                self.manager.register(self.proxies[node])
