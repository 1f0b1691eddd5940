"""Clients reply in the format that the server's release can read."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict

from fl_lowrank import ModelCodec
from fl_lowrank.model.codec import layout_of
from tests.support.mod_requests import Client, message, reply_in, request

MASK = np.eye(8, dtype=np.float32)
COUNT = np.array(3)
SECOND = {"protocol_version": 3}
THIRD = {"protocol_version": 4}


class Pruning(Client):
    """Inverts a binary mask, and leaves a counter unchanged."""

    def app(self, message: Message, context: Context) -> Message:
        arrays = ArrayRecord({"mask": Array(1.0 - MASK), "count": Array(COUNT)})
        content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 10})}
        return Message(RecordDict(content), reply_to=message)


@pytest.mark.parametrize(
    ("options", "compressed", "exact"),
    [({}, ["mask"], ["count"]), (SECOND, ["mask"], []), (THIRD, [], ["mask"])],
    ids=["first", "second", "third"],
)
def test_arrays_are_encoded_as_the_server_release_expects(
    options: dict[str, bool], compressed: list[str], exact: list[str]
) -> None:
    asked = message(request(learning_rate=1.0, **options).pack())
    asked.content["arrays"] = ArrayRecord({"mask": Array(MASK), "count": Array(COUNT)})
    reply = reply_in(Pruning().answer(asked))
    layout = layout_of({"mask": torch.tensor(MASK), "count": torch.tensor(COUNT)})
    update = ModelCodec.decode(reply.lossy, {n: layout[n] for n in compressed})
    for x in update.values():
        np.testing.assert_allclose(x, 10.0 * (1.0 - 2.0 * MASK))
    found = ModelCodec.decode(reply.exact, {n: layout[n] for n in exact})
    expected = {"mask": 1.0 - MASK, "count": COUNT}
    assert all(np.array_equal(x, expected[name]) for name, x in found.items())
    assert bool(reply.manifest) == bool(options)
