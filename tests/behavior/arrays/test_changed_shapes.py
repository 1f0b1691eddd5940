"""An aggregated feedback state holds each array in one shape."""

import numpy as np
import pytest
from flwr.app import Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import app_of, record_of

WEIGHTS = np.random.default_rng(0).normal(size=2000).astype(np.float32)
APP = app_of(lambda arrays, partition: {"w": 0.9 * arrays["w"]})


class Shrinking(FedAvg):
    """Halves the model in round 2; a different client trains in round 1."""

    def configure_train(self, server_round, arrays, config, grid):
        arrays = record_of(w=arrays["w"].numpy()[: 2000 if server_round == 1 else 1000])
        messages = super().configure_train(server_round, arrays, config, grid)
        ordered = sorted(messages, key=lambda message: message.metadata.dst_node_id)
        return ordered[:1] if server_round == 1 else ordered[1:]


@pytest.mark.parametrize("memory", ["sum", "per-node"])
@pytest.mark.parametrize("feedback", ["ef21", "efdiana"])
def test_a_model_that_changes_its_shape_loses_one_round(feedback, memory):
    inner = Shrinking(fraction_evaluate=0.0)
    strategy = Compressed(
        inner, "identity()", feedback, memory=memory, linear=True, seed=0
    )
    result = strategy.start(LoopbackGrid(APP, 2), record_of(w=WEIGHTS), num_rounds=4)
    expected = 0.9**3 * WEIGHTS[:1000]
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, atol=1e-5)


def test_submodels_of_different_shapes_are_rejected_with_advice():
    grid = CompressedGrid(LoopbackGrid(APP, 2), feedback="ef21")
    messages = [
        Message(RecordDict({"arrays": record_of(w=WEIGHTS[:size])}), node, "train")
        for node, size in zip(grid.get_node_ids(), (2000, 1000), strict=True)
    ]
    replies = grid.send_and_receive(messages)
    (reason,) = (reply.error.reason for reply in replies if reply.has_error())
    assert "expected 'w' in the shape" in reason
    assert 'use feedback="ef"' in reason
