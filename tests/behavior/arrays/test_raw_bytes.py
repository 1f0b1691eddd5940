"""Raw bytes that an app labels as a NumPy array pass through, as with plain Flower."""

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.random_arrays import noise


def wrap(w):
    return Array(str(w.dtype), w.shape, "numpy.ndarray", w.tobytes())


def read(array):
    return np.frombuffer(array.data, array.dtype).reshape(array.shape)


def exchange(grid, array):
    content = RecordDict({"arrays": ArrayRecord({"w": array})})
    (node,) = grid.get_node_ids()
    (reply,) = grid.send_and_receive([Message(content, node, "train")])
    return reply


def create_grid(change):
    app = ClientApp(mods=[CompressionMod()])

    @app.train()
    def train(message, context):
        arrays = ArrayRecord({"w": change(message.content["arrays"]["w"])})
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({"arrays": arrays, "m": metrics}), reply_to=message)

    return CompressedGrid(LoopbackGrid(app, 1))


@pytest.mark.parametrize("dtype", ["float32", "complex64"])
def test_a_loop_with_raw_bytes_gets_them_bit_for_bit(dtype):
    grid = create_grid(lambda array: wrap(read(array) / 2))
    w = start = noise(0, (80, 80)).astype(dtype)
    for _ in range(3):
        w = read(exchange(grid, wrap(w)).content["arrays"]["w"])
    np.testing.assert_array_equal(w, start / 8)


def test_raw_bytes_in_reply_to_a_valid_array_are_rejected():
    grid = create_grid(lambda array: wrap(array.numpy()))
    reply = exchange(grid, Array(noise(0, (80, 80))))
    assert "array 'w' cannot be read as a NumPy array" in reply.error.reason
