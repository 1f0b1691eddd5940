"""A client of the compressed downlink, and a chain of deltas for it."""

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, RecordDict

from fl_lowrank.clients.storage import default
from fl_lowrank.downlink.message import Broadcast, StoredDelta
from fl_lowrank.downlink.reference_model import apply_delta, fingerprint
from fl_lowrank.model.codec import ModelCodec, layout_of
from fl_lowrank.rng import Rng
from fl_lowrank.tools.testing.transport import become_server, set_metadata
from fl_lowrank.wire.requests import REQUEST_KEY, STYPE
from tests.support.client_states import to_bytes
from tests.support.mod_requests import (
    BEFORE,
    NODE,
    RUN,
    Client,
    request,
)

LAYOUT = layout_of({"w": torch.zeros(64)})
FIRST = {"w": torch.from_numpy(BEFORE)}
NO_EXACT, _ = ModelCodec("*: identity()").encode({}, {}, Rng(0))


def payload(seed: int, numel: int = 64) -> bytes:
    x = torch.randn(numel, generator=torch.Generator().manual_seed(seed))
    return ModelCodec("*: natural()").encode({"w": x}, {}, Rng(0))[0]


MOVE, STEP = payload(1), payload(2)
SECOND = apply_delta(FIRST, MOVE, LAYOUT)
LINK = StoredDelta(fingerprint(FIRST), MOVE)
CHAIN = Broadcast(fingerprint(SECOND), 256, links=(LINK,), rest=STEP, exact=NO_EXACT)


class DownlinkClient(Client):
    """A client that records the models that its app receives."""

    def __init__(self) -> None:
        super().__init__()
        self.given: list[np.ndarray] = []
        self.request_id = 0

    def app(self, message: Message, context: object) -> Message:
        self.given.append(message.content["arrays"]["w"].numpy())
        return super().app(message, context)

    def send(
        self, data: bytes, arrays: dict[str, Array] | None = None, **changes: object
    ) -> Message:
        """Send the client a broadcast, and return its reply."""
        become_server(RUN)
        self.request_id += 1
        defaults = {"request_id": (1, self.request_id), "feedback": "plain"}
        asked = request(**(defaults | changes))
        array = Array("uint8", (len(data),), STYPE, data)
        content = RecordDict(
            {
                "arrays": ArrayRecord({**(arrays or {}), REQUEST_KEY: array}),
                "config": ConfigRecord({REQUEST_KEY: asked.pack()}),
            }
        )
        made = Message(content, dst_node_id=NODE, message_type="train")
        set_metadata(made, message_id="m")
        return self.answer(made)

    def start(self, **changes: object) -> Message:
        whole = Broadcast(fingerprint(FIRST), 256, is_uncompressed=True)
        return self.send(whole.pack(), {"w": Array(BEFORE)}, **changes)

    def kept(self) -> bytes:
        return b"".join(
            to_bytes(memory)
            for key in (default.STATE_KEY, default.REFERENCE_KEY)
            if (memory := default.load_from_context(self.context, key)) is not None
        )


OTHER, _ = ModelCodec("*: natural()").encode(
    {"v": torch.ones(64), "w": torch.ones(9)}, {}, Rng(0)
)
