"""The clients of a generated app, which record their calls and their stored state."""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
from flwr.app import (
    Array,
    ArrayRecord,
    Context,
    Error,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.client import Client, NumPyClient
from flwr.clientapp import ClientApp

from fl_lowrank.clients import (
    CompressedClient,
    CompressionMod,
    ContextHome,
    FileHome,
    deadlines,
    serving,
    update_pipeline,
)
from fl_lowrank.clients.storage import Home
from fl_lowrank.feedback_state.client import unpack_pending
from fl_lowrank.flower.internals import ErrorCode
from fl_lowrank.model.decay import list_decays
from fl_lowrank.wire.requests import REQUEST_KEY
from tests.generated.app import CRASHES, DELAYS, NODE_CHANGES, App
from tests.generated.behaviors import Model, spoil_model, train_model
from tests.generated.fleet import Fleet
from tests.generated.record import Arrival, Call, Job, Node, Parcel, Record, read_index
from tests.support.limited_fleet import count_bytes


class AppError(Exception):
    """Raised by the training of a client with the mishap ``app error``."""


def _report_app_error(message, context, call_next):
    """Reply to an `AppError` as Flower does; the grid raises any other exception."""
    try:
        return call_next(message, context)
    except AppError as error:
        code = ErrorCode.CLIENT_APP_RAISED_EXCEPTION
        return Message(Error(code, repr(error)), reply_to=message)


def to_record(app: App, model: Model) -> ArrayRecord:
    return ArrayRecord({app.name_array(i): Array(x) for i, x in model.items()})


def to_model(arrays: Mapping[str, Any]) -> Model:
    """Copy the arrays of a record, or tensors."""
    return {read_index(name): x.numpy().copy() for name, x in arrays.items()}


class WatchedHome(Home):
    """Remembers which parts of a state were opened, so that they can be read later."""

    def __init__(self, home: Home) -> None:
        self.home = home
        self.opened: dict[str, tuple[Context, bytes]] = {}

    def peek(self, context, fid):
        return self.home.peek(context, fid)

    def open(self, context, fid, part="memory"):
        self.opened[part] = context, fid
        return self.home.open(context, fid, part)

    def copy_state(self, call: Call) -> None:
        """Add the stored state to the record of a call."""
        for part, (context, run_id) in self.opened.items():
            with self.home.open(context, run_id, part) as slot:
                if (stored := slot.memory) is None:
                    continue
                if part == "reference":
                    call.reference = to_model(stored.tensors)
                if part != "memory":
                    continue
                for key, x in stored.tensors.items():
                    prefix = key.rpartition("/")[0]
                    call.state.setdefault(prefix, {}).update(
                        to_model({key: x.double()})
                    )
                if stored.pending and stored.pending[1]:
                    layout, _ = unpack_pending(stored.pending[1], {})
                    call.updated = set(map(read_index, layout))


class Clients:
    """All clients of a run, in both APIs.

    Attributes
    ----------
    select_model : callable
        Returns the model that the strategy is sending to a client.
    homes : dict
        Where each node keeps its state.
    """

    def __init__(
        self,
        record: Record,
        folder: Path,
        select_model: Callable[[int], Model],
        *,
        compresses: bool,
    ) -> None:
        self.record, self.app = record, record.app
        self.select_model = select_model
        self.compresses = compresses
        self.fleet = Fleet(self.app, folder)
        record.nodes = self.fleet.nodes
        self.homes = {node: self._create_home(node) for node in record.nodes}

    def _create_home(self, node: Node) -> WatchedHome:
        if self.app.storage == "file":
            return WatchedHome(FileHome(node.folder, durable=False))
        return WatchedHome(ContextHome())

    def begin_job(
        self, job: Job, node: Node, round_: int, number: int, context: Context
    ) -> None:
        """Prepare a job's first message; ``number`` is the round of its mishaps."""
        self.record.sent_jobs.append(job)
        node.jobs.append(job)
        job.node = node
        job.round = round_
        job.model = self.select_model(job.client)
        mishaps = self.app.find_mishaps(job.client, number)
        if job.purpose == "train":
            job.mishaps = mishaps - {"restart before evaluation", *NODE_CHANGES}
        elif "restart before evaluation" in mishaps:
            job.mishaps = {"restart"}
        job.mishaps |= node.changes
        node.changes = set()
        if "restart" in job.mishaps:
            context.state = RecordDict()
            if self.app.storage == "context":
                node.last_saved = None

    def answer(
        self, node: Node, received: Model, round_: int, *, trains: bool
    ) -> tuple[Model, dict[str, int]]:
        """Train or evaluate; the metric ``call`` identifies the reply."""
        job, client = node.jobs[-1], node.client
        job.num_runs += 1
        if "late training" in job.mishaps:  # the client stores nothing of this run
            return received, {"num-examples": 1}
        if "divergence" in job.mishaps:
            return {i: np.nan * x for i, x in received.items()}, {"num-examples": 1}
        if "app error" in job.mishaps:
            raise AppError("the data has not arrived yet")
        trained = train_model(self.app, received, client, round_) if trains else {}
        if trains and self.app.has_troubles:
            trained = spoil_model(self.app, trained, job.mishaps)
        call = job.call = Call(client, round_, job.model, received, received, trained)
        call.bytes_down = job.sizes[-1]
        call.unit = self.app.compute_unit(client, round_)
        call.is_saved = self.app.storage == "file" or job.mishaps.isdisjoint(CRASHES)
        call.last_saved = node.last_saved
        if trains and call.unit and call.is_saved:
            node.last_saved = call
        self.record.calls.append(call)
        is_idle = "no examples" in job.mishaps
        examples = 0 if is_idle else self.app.count_examples(client, round_)
        return trained, {"num-examples": examples, "call": len(self.record.calls) - 1}

    @contextmanager
    def watch_state(self, node: Node) -> Iterator[None]:
        """Record a message's model before the step-ahead, and the state after it."""
        restore_model = serving.restore_model
        restored: Model = {}

        def watch_model(home, message, context, request, *arguments):
            job = node.jobs[-1]
            job.known_masks = request.known_masks
            for arrays in message.content.array_records.values():
                if REQUEST_KEY in arrays:
                    data = arrays[REQUEST_KEY].data
                    whole = {n: arrays[n].numpy() for n in arrays if n != REQUEST_KEY}
                    job.arrivals.append(Arrival(data, whole, request.exact))
            try:
                result = restore_model(home, message, context, request, *arguments)
            except Exception:
                job.num_refusals += 1
                job.arrivals[-1].is_refused = True
                raise
            for arrays in message.content.array_records.values():
                restored.update(to_model(arrays))
            return result

        def watch_decays(decays, layout):
            own = {read_index(name): d for name, d in decays.items() if name in layout}
            self.record.calls[-1].decays = own
            return list_decays(decays, layout)

        self.homes[node].opened.clear()
        num_calls = len(self.record.calls)
        with (
            mock.patch.object(serving, "restore_model", watch_model),
            mock.patch.object(update_pipeline, "list_decays", watch_decays),
        ):
            yield
        for call in self.record.calls[num_calls:]:
            call.restored = call.received | restored
            self.homes[node].copy_state(call)

    def _delaying(self, node: Node, message: Message) -> AbstractContextManager:
        """Return a context in which the client's clock shows the job's delay."""
        job = node.jobs[-1] if message.content.array_records else None
        if job is None or job.mishaps.isdisjoint(DELAYS):
            return nullcontext()

        def read_clock() -> float:
            return math.inf if "late model" in job.mishaps or job.num_runs else 0.0

        return mock.patch.object(deadlines, "time", SimpleNamespace(time=read_clock))

    def _list_options(self, node: Node) -> dict[str, Any]:
        limit = self.app.find_limit(node.client)
        limits = {"upload_limit": limit.up, "download_limit": limit.down}
        return {"memory": self.homes[node], **limits}

    def create_client_app(self) -> ClientApp:
        def find_node(context: Context) -> Node:
            config = context.node_config
            return self.fleet.nodes[config.get("node", config["partition-id"])]

        def compress(message, context, call_next):
            node = find_node(context)
            own = to_record(self.app, node.initial)
            mod = CompressionMod(initial_arrays=own or None, **self._list_options(node))
            with self.watch_state(node), self._delaying(node, message):
                reply = mod(message, context, call_next)
            if size := count_bytes(reply):
                node.jobs[-1].parcels.append(Parcel("up", size))
            return reply

        def handle(message: Message, context: Context) -> Message:
            records = message.content.config_records
            config = {key: dict(record) for key, record in records.items()}
            call = find_node(context).client, message.metadata.message_type, config
            self.record.app_calls.append(call)
            trained, metrics = self.answer(
                find_node(context),
                to_model(message.content["arrays"]),
                message.content["config"]["server-round"],
                trains=message.metadata.message_type == "train",
            )
            content = RecordDict({"metrics": MetricRecord(metrics)})
            if trained:
                content["arrays"] = to_record(self.app, trained)
            return Message(content, reply_to=message)

        mods = [self.record.watch.outer_mod, compress, self.record.watch.inner_mod]
        client_app = ClientApp(mods=[_report_app_error, *mods * self.compresses])
        client_app.train()(handle)
        client_app.evaluate()(handle)
        client_app.query()(handle)
        return client_app

    def create_legacy_client(self, node: Node, context: Context) -> Client:
        client = _LegacyClient(self, node)
        if not self.compresses:
            return client.to_client()
        own = list(node.initial.values())
        return CompressedClient(
            client,
            context=context,
            initial_arrays=own or None,
            **self._list_options(node),
        )


class _LegacyClient(NumPyClient):
    def __init__(self, clients: Clients, node: Node) -> None:
        self.clients, self.node = clients, node

    def _record_call(self, method, config):
        self.clients.record.app_calls.append((self.node.client, method, dict(config)))

    def get_parameters(self, config):
        self._record_call("get_parameters", config)
        return list(self.node.initial.values())

    def get_properties(self, config):
        self._record_call("get_properties", config)
        return {}

    def _answer(self, parameters, config, *, trains):
        self._record_call("fit" if trains else "evaluate", config)
        received = dict(enumerate(map(np.array, parameters)))
        round_ = config["server-round"]
        return self.clients.answer(self.node, received, round_, trains=trains)

    def fit(self, parameters, config):
        trained, metrics = self._answer(parameters, config, trains=True)
        return list(trained.values()), metrics["num-examples"], metrics

    def evaluate(self, parameters, config):
        _, metrics = self._answer(parameters, config, trains=False)
        return 0.0, metrics["num-examples"], metrics
