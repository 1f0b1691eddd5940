"""What a client is sent depends on other clients only through the published models."""

from dataclasses import replace
from functools import cache
from itertools import count

import numpy as np
import pytest
from flwr.app import RecordDict
from flwr.common import ndarrays_to_parameters
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import REQUEST_KEY, Request
from tests.support import legacy_secure
from tests.support.random_arrays import noise
from tests.support.small_runs import app_of, partition_of, record_of, train

SHAPE = 64, 64
START = {"body": noise(0, SHAPE), "head": noise(1, (80, 32))}
NUM_ROUNDS = 4


def take_step(arrays, seed, size=0.01):
    return {n: x + noise(seed, x.shape, size) for n, x in arrays.items()}


def fail(arrays):
    raise RuntimeError


#: What the other clients return in the place of their trained arrays.
REPLIES = {
    "larger": lambda x: take_step(x, 7, 0.3),
    "huge": lambda x: take_step(x, 7, 1e15),
    "heavy tails": lambda x: x | {"body": x["body"] + 0.01 * noise(7, SHAPE) ** 7},
    "recomputed": lambda x: x | {"body": START["body"] + noise(7, SHAPE, 0.02)},
    "symmetric": lambda x: x | {"body": x["body"] + x["body"].T},
    "positive": lambda x: x | {"body": np.abs(x["body"])},
    "pruned": lambda x: x | {"body": x["body"] * (np.abs(x["body"]) > 0.5)},
    "reshaped": lambda x: {n: a.reshape(-1) for n, a in x.items()},
    "widened": lambda x: {n: a.astype(np.float64) for n, a in x.items()},
    "NaN": lambda x: x | {"body": np.nan * x["body"]},
    "no arrays": lambda x: {},
    "error": fail,
}


class Scripted(FedAvg):
    """Publishes the same models, whatever the replies are."""

    def aggregate_train(self, server_round, replies):
        return record_of(**take_step(START, 50, 0.01 * server_round)), None


class Grouped(Scripted):
    """Gives all clients but the first a model and a learning rate of their own."""

    def __init__(self, size):
        super().__init__()
        self.size = size

    def configure_train(self, server_round, arrays, config, grid):
        messages = list(super().configure_train(server_round, arrays, config, grid))
        model = record_of(**take_step(START, 60, self.size * server_round))
        own_config = type(config)({**config, "lr": self.size})
        for message in messages:
            if message.metadata.dst_node_id != grid.get_node_ids()[0]:
                message.content = RecordDict({"arrays": model, "config": own_config})
        return messages


def read_message(message):
    """Return a message's bytes, without the clock and the IDs that each run draws."""
    config = dict(message.content["config"])
    request = Request.unpack(config[REQUEST_KEY])
    config[REQUEST_KEY] = replace(
        request,
        run_id=bytes(16),
        generation=0,
        request_id=(0, request.request_id[1]),
        applied=bool(request.applied),
        deadline=1.0,
    ).pack()
    return config, {n: a.data for n, a in message.content["arrays"].items()}


def list_messages(inner, reply=dict, *, wraps_grid=False, forgets=False, examples=1):
    """Return all messages to the first of three clients."""
    seen, seeds = [], [count(100 * i) for i in (1, 2, 3)]

    def record(message, context, call_next):
        if partition_of(context) == 0 and message.content.array_records:
            seen.append(read_message(message))
        elif partition_of(context) > 0 and forgets and message.content.array_records:
            nodes.forget(context.node_id)
        return call_next(message, context)

    def step(arrays, partition):
        trained = take_step(arrays, next(seeds[partition]))
        return reply(trained) if partition else trained

    app = app_of(step, [record, CompressionMod()], lambda i: examples if i else 1)
    grid = nodes = LoopbackGrid(app, 3)
    inner.aggregate_evaluate = lambda *_: None
    if wraps_grid:
        grid = CompressedGrid(nodes, seed=0)
    else:
        inner = Compressed(inner, seed=0)
    train(inner, grid=grid, arrays=record_of(**START), num_rounds=NUM_ROUNDS)
    assert len(seen) == 2 * NUM_ROUNDS
    assert len(seen[-1][1][REQUEST_KEY]) < START["body"].nbytes
    return seen


@cache
def list_usual_messages(*, wraps_grid):
    return list_messages(Scripted(), wraps_grid=wraps_grid)


@pytest.mark.parametrize("wraps_grid", [False, True])
@pytest.mark.parametrize("name", REPLIES)
def test_no_message_depends_on_the_replies_of_others(name, wraps_grid):
    found = list_messages(Scripted(), REPLIES[name], wraps_grid=wraps_grid)
    assert found == list_usual_messages(wraps_grid=wraps_grid)


@pytest.mark.parametrize(
    "others", [{"forgets": True}, {"examples": 0}, {"examples": 1000}], ids=str
)
def test_no_message_depends_on_the_state_or_the_examples_of_others(others):
    assert list_messages(Scripted(), **others) == list_usual_messages(wraps_grid=False)


def test_no_message_depends_on_the_model_or_the_config_of_another_group():
    assert list_messages(Grouped(0.002)) == list_messages(Grouped(0.05))


def test_no_window_depends_on_the_secure_sum():
    model = legacy_secure.create_model()

    class ScriptedLegacy(legacy_secure.Recording):
        def aggregate_fit(self, server_round, results, failures):
            moved = [x + noise(50, x.shape, 0.002 * server_round) for x in model]
            return ndarrays_to_parameters(moved), {}

    def list_windows(scale):
        work = legacy_secure.take_steps(lambda _: scale)
        outcome = legacy_secure.federate(work, inner=ScriptedLegacy(model))
        assert outcome.list_ways(3)[0] == "full"  # it has not returned the mean
        return [plan.windows for plan in outcome.plans.values()]

    assert list_windows(0.5) == list_windows(4.0)
