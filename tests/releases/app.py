"""A small app for both of Flower's APIs, written with the names of the first release.

The same module runs with today's code and with that of every earlier release. Servers
and clients exchange only Flower's protobuf bytes.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays, serde
from flwr.proto import message_pb2, transport_pb2
from flwr.server import Server, SimpleClientManager
from flwr.server.client_proxy import ClientProxy
from flwr.server.strategy import FedAvg as LegacyFedAvg
from flwr.serverapp.strategy import FedAvg

import clients
from strategies import Compressed

try:
    from fl_lowrank.tools.testing import LoopbackGrid
except ImportError:  # in the first releases
    from simulations.loopback import LoopbackGrid

NUM_CLIENTS = 2
type Model = dict[str, np.ndarray]
#: Delivers a request to a client, by its index and the method; returns the reply.
type Deliver = Callable[[int, str, bytes], bytes]


def initial_model() -> Model:
    """Return weights, two of them tied and one frozen, and BatchNorm statistics."""
    rng = np.random.default_rng(0)
    shapes = {"embedding": (200, 96), "weight": (96, 128), "frozen": (32, 32)}
    shapes |= {"bn.weight": (16,), "bn.bias": (16,), "bn.running_mean": (16,)}
    model = {n: rng.normal(size=shape).astype("f4") for n, shape in shapes.items()}
    return model | {
        "bn.running_var": np.ones(16, "f4"),
        "bn.num_batches_tracked": np.array(0),
        "head": model["embedding"].copy(),
    }


def train_locally(model: Model, index: int) -> Model:
    """Move the weights a step towards the client's own optimum."""
    start, trained = initial_model(), dict(model)
    rng = np.random.default_rng(index + 1)
    for name in ("embedding", "weight", "bn.weight", "bn.bias"):
        factors = [rng.normal(size=n) for n in start[name].shape]
        change = np.outer(*factors) if len(factors) == 2 else factors[0]
        step = 0.2 * (start[name] + change - model[name])
        trained[name] = (model[name] + step).astype("f4")
    return trained | {
        "bn.running_mean": (0.5 * model["bn.running_mean"] + index).astype("f4"),
        "bn.running_var": (0.5 * model["bn.running_var"] + index + 0.1).astype("f4"),
        "bn.num_batches_tracked": np.asarray(model["bn.num_batches_tracked"] + 3),
        "head": trained["embedding"].copy(),
    }


def train_uncompressed(num_rounds: int) -> Model:
    """Compute the result of FedAvg with NumPy alone."""
    model = initial_model()
    for _ in range(num_rounds):
        trained = [train_locally(model, i) for i in range(NUM_CLIENTS)]
        model = {n: np.mean([t[n] for t in trained], axis=0) for n in model}
    return model


def to_record(model: Model) -> ArrayRecord:
    return ArrayRecord({name: Array(x) for name, x in model.items()})


def from_record(record: ArrayRecord) -> Model:
    return {name: array.numpy() for name, array in record.items()}


def parse_message(data: bytes) -> Message:
    return serde.message_from_proto(message_pb2.Message.FromString(data))


def start_clients(folder: Path) -> Deliver:
    """Start the clients of the Message API, with their state in `folder`."""
    app = ClientApp(mods=[clients.CompressionMod(memory=clients.FileHome(folder))])
    states = [RecordDict() for _ in range(NUM_CLIENTS)]

    @app.train()
    def train(message: Message, context: Context) -> Message:
        model = from_record(message.content["arrays"])
        trained = train_locally(model, int(context.node_config["partition-id"]))
        metrics = MetricRecord({"num-examples": 10})
        content = RecordDict({"arrays": to_record(trained), "metrics": metrics})
        return Message(content, reply_to=message)

    @app.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        assert list(message.content["arrays"]) == list(initial_model())
        metrics = MetricRecord({"num-examples": 10, "loss": 1.0})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    def deliver(index: int, method: str, data: bytes) -> bytes:
        message = parse_message(data)
        ids = message.metadata.run_id, message.metadata.dst_node_id
        context = Context(*ids, {"partition-id": index}, states[index], {})
        return serde.message_to_proto(app(message, context)).SerializeToString()

    LoopbackGrid(app, 1)  # sets the task identity, which Flower needs for replies
    return deliver


def run_server(deliver: Deliver, settings: Mapping[str, Any], num_rounds: int) -> Model:
    """Train with the Message API, and return the final model."""

    def relay(message: Message, context: Context, call_next: object) -> Message:
        data = serde.message_to_proto(message).SerializeToString()
        index = int(context.node_config["partition-id"])
        return parse_message(deliver(index, message.metadata.message_type, data))

    app = ClientApp(mods=[relay])
    for register in (app.train, app.evaluate):
        register()(lambda message, context: None)  # Flower calls mods only for these
    result = Compressed(FedAvg(), seed=0, **settings).start(
        LoopbackGrid(app, NUM_CLIENTS), to_record(initial_model()), num_rounds
    )
    assert len(result.evaluate_metrics_clientapp) == num_rounds
    return from_record(result.arrays)


class _LegacyClient(NumPyClient):
    def __init__(self, index: int) -> None:
        self.index = index

    def fit(self, parameters, config):
        model = dict(zip(initial_model(), parameters, strict=True))
        return list(train_locally(model, self.index).values()), 10, {}

    def evaluate(self, parameters, config):
        assert len(parameters) == len(initial_model())
        return 1.0, 10, {}


def serialize(method: str, kind: str, value: object) -> bytes:
    """Serialize the instruction ("ins") or the result ("res") of a legacy method."""
    return getattr(serde, f"{method}_{kind}_to_proto")(value).SerializeToString()


def parse(method: str, kind: str, data: bytes) -> Any:
    sender = (
        transport_pb2.ServerMessage if kind == "ins" else transport_pb2.ClientMessage
    )
    proto = getattr(sender, f"{method}_{kind}".title().replace("_", ""))
    return getattr(serde, f"{method}_{kind}_from_proto")(proto.FromString(data))


class LegacyProxy(ClientProxy):
    def __init__(self, index: int, deliver: Deliver) -> None:
        super().__init__(f"client-{index}")
        self.index, self.deliver = index, deliver

    def _call(self, method: str, ins: object) -> Any:
        reply = self.deliver(self.index, method, serialize(method, "ins", ins))
        return parse(method, "res", reply)

    def get_properties(self, ins, timeout, group_id):
        return self._call("get_properties", ins)

    def get_parameters(self, ins, timeout, group_id):
        return self._call("get_parameters", ins)

    def fit(self, ins, timeout, group_id):
        return self._call("fit", ins)

    def evaluate(self, ins, timeout, group_id):
        return self._call("evaluate", ins)

    def reconnect(self, ins, timeout, group_id):
        raise NotImplementedError


def start_legacy_clients(folder: Path) -> Deliver:
    """Start the clients of the legacy API, with their state in `folder`."""
    wrapped = [
        clients.CompressedClient(_LegacyClient(i), name=f"site-{i}", memory=str(folder))
        for i in range(NUM_CLIENTS)
    ]

    def deliver(index: int, method: str, data: bytes) -> bytes:
        result = getattr(wrapped[index], method)(parse(method, "ins", data))
        return serialize(method, "res", result)

    return deliver


def run_legacy_server(
    deliver: Deliver, settings: Mapping[str, Any], num_rounds: int
) -> Model:
    """Train with the legacy API, and return the final model."""
    start = initial_model()
    inner = LegacyFedAvg(
        initial_parameters=ndarrays_to_parameters(list(start.values())),
        accept_failures=False,
        inplace=False,  # in place, Flower truncates the weights of integer arrays to 0
        fit_metrics_aggregation_fn=lambda _: {},
        evaluate_metrics_aggregation_fn=lambda _: {},
    )
    manager = SimpleClientManager()
    for index in range(NUM_CLIENTS):
        manager.register(LegacyProxy(index, deliver))
    server = Server(
        client_manager=manager, strategy=Compressed(inner, seed=0, **settings)
    )
    server.set_max_workers(1)
    history, _ = server.fit(num_rounds, timeout=None)
    assert history.losses_distributed[-1] == (num_rounds, 1.0)
    return dict(zip(start, parameters_to_ndarrays(server.parameters), strict=True))


#: The clients and the server of each API.
APIS = {
    "message": (start_clients, run_server),
    "legacy": (start_legacy_clients, run_legacy_server),
}


def train(
    api: str, folder: Path, settings: Mapping[str, Any], num_rounds: int
) -> Model:
    """Train with clients whose state is in `folder`, and return the final model."""
    start, run = APIS[api]
    return run(start(folder), settings, num_rounds)


def distance(a: Model, b: Model) -> float:
    assert [(n, x.shape) for n, x in a.items()] == [(n, x.shape) for n, x in b.items()]
    return float(np.sqrt(sum(np.sum((a[name] - b[name]) ** 2) for name in a)))
