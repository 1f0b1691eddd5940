"""A client with `CompressionMod`, and the requests that tests construct for it."""

import time
from dataclasses import replace

import numpy as np
from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    MetricRecord,
    RecordDict,
)

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies.incoming.matching import refusal_to_error
from fl_lowrank.tools.testing.transport import (
    acting_as_client,
    become_server,
    set_metadata,
)
from fl_lowrank.wire.requests import (
    REQUEST_KEY,
    STYPE,
    TRAIN,
    Reply,
    Request,
)

FID = bytes(range(16))
#: Its signs alternate, also after a step, since runs of positive entries are corrected.
BEFORE = np.linspace(3, 4, 64, dtype=np.float32) * np.resize(np.float32([1, -1]), 64)
STEP = np.linspace(1, 2, 64, dtype=np.float32)
NODE, RUN = 7, 1


def request(**changes: object) -> Request:
    plain = Request(
        purpose=TRAIN,
        run_id=FID,
        generation=1,
        request_id=(1, 1),
        applied=0,
        seed=5,
        learning_rate=0.5,
        deadline=time.time() + 100.0,
        codec="identity()",
        feedback="ef",
    )
    return replace(plain, **changes)


def message(data: bytes | None, config: dict[str, object] | None = None) -> Message:
    become_server(RUN)
    content = RecordDict({"arrays": ArrayRecord({"w": Array(BEFORE)})})
    values = dict(config or {}) | ({} if data is None else {REQUEST_KEY: data})
    if values:
        content["config" if config else REQUEST_KEY] = ConfigRecord(values)
    result = Message(content, dst_node_id=NODE, message_type="train")
    set_metadata(result, message_id="m")
    return result


class Client:
    """A minimal app behind the mod, with its Context."""

    def __init__(self, partition: int | None = 3) -> None:
        config = {} if partition is None else {"partition-id": partition}
        self.context = Context(RUN, NODE, config, RecordDict(), {})
        self.mod = CompressionMod()
        self.saw: list[list[str]] = []

    def app(self, message: Message, context: Context) -> Message:
        del context
        self.saw.append([f"{k}.{n}" for k, r in message.content.items() for n in r])
        arrays = ArrayRecord({"w": Array(BEFORE + STEP)})
        content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 10})}
        return Message(RecordDict(content), reply_to=message)

    def answer(self, asked: Message) -> Message:
        """Return the reply, in which a refusal is an error, as on the server."""
        with acting_as_client(RUN, NODE):
            return refusal_to_error(self.mod(asked, self.context, self.app))

    def serve(self, **changes: object) -> Message:
        return self.answer(message(request(**changes).pack()))


def reply_in(answer: Message) -> Reply:
    (array,) = answer.content["arrays"].values()
    assert (array.stype, array.dtype) == (STYPE, "uint8")
    assert array.shape == (len(array.data),)
    return Reply.unpack(array.data)
