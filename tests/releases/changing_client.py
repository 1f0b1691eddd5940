"""A client that trains arrays of any layout, with the code of any release."""

from pathlib import Path

import numpy as np
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import serde

import clients
from tests.releases.app import (
    Model,
    from_record,
    parse,
    parse_message,
    serialize,
    to_record,
)


def train_array(x: np.ndarray) -> np.ndarray:
    """Add a step that depends only on the shape; integers stay as they are."""
    step = 0.01 * np.sin(np.arange(x.size)).reshape(x.shape)
    return x + step.astype(x.dtype)


def name_arrays(arrays: list[np.ndarray]) -> Model:
    return {f"a{i}": x for i, x in enumerate(arrays)}


class _Client(NumPyClient):
    received: Model | None = None

    def fit(self, parameters, config):
        self.received = name_arrays(parameters)
        return list(map(train_array, parameters)), 1, {}

    def evaluate(self, parameters, config):
        self.received = name_arrays(parameters)
        return 0.0, 1, {}

    def handle(self, message: Message, context: Context) -> Message:
        self.received = model = from_record(message.content["arrays"])
        content = RecordDict({"metrics": MetricRecord({"num-examples": 1})})
        if message.metadata.message_type == "train":
            content["arrays"] = to_record({n: train_array(x) for n, x in model.items()})
        return Message(content, reply_to=message)


def answer(
    folder: Path, index: int, method: str, data: bytes
) -> tuple[bytes, Model | None]:
    """Return the reply of a client whose state is in `folder`, and what its app saw.

    `method` is that of the legacy API, or "message".
    """
    client = _Client()
    if method != "message":
        wrapped = clients.CompressedClient(client, name=index, memory=str(folder))
        result = getattr(wrapped, method)(parse(method, "ins", data))
        return serialize(method, "res", result), client.received
    app = ClientApp(mods=[clients.CompressionMod(memory=clients.FileHome(folder))])
    for register in app.train, app.evaluate:
        register()(client.handle)
    message = parse_message(data)
    ids = message.metadata.run_id, message.metadata.dst_node_id
    reply = app(message, Context(*ids, {"partition-id": index}, RecordDict(), {}))
    return serde.message_to_proto(reply).SerializeToString(), client.received
