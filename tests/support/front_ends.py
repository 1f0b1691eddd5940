"""Runs one small app on each front end, and records what its clients are asked."""

from dataclasses import dataclass, field
from unittest.mock import patch

import flwr.server.strategy as legacy_strategies
import numpy as np
from flwr.app import ArrayRecord
from flwr.serverapp import strategy as strategies

from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import TRAIN, Request
from tests.support import legacy_runs
from tests.support.small_runs import OwnLoop, app_of

FRONT_ENDS = "Compressed", "own start", "FedBuff", "legacy", "CompressedGrid"


def draw_model(*shapes, dtype="float32"):
    rng = np.random.default_rng(0)
    return [rng.normal(size=shape).astype(dtype) for shape in shapes]


def take_step(arrays):
    rng = np.random.default_rng(1)
    return [x + 0.05 * rng.normal(size=x.shape).astype(x.dtype) for x in arrays]


@dataclass
class Outcome:
    """The last model and the `Run`, and the request and model of each training."""

    final: list = field(default_factory=list)
    run: object = None
    requests: list = field(default_factory=list)
    received: list = field(default_factory=list)

    @property
    def uplinks(self):
        return list(dict.fromkeys(request.codec for request in self.requests))

    @property
    def downlink(self):
        downlink = self.run.state.downlink
        if not downlink.compresses or downlink.is_paused:
            return None
        return str(downlink.server.requirements.spec)


def _create_strategy(front_end, name, initial):
    if front_end == "legacy":
        parameters = legacy_runs.ndarrays_to_parameters(initial)
        create = getattr(legacy_strategies, name)
        return create(initial_parameters=parameters, fraction_evaluate=0.0)
    if front_end == "FedBuff":
        return FedBuff(2, 2, fraction_evaluate=0.0)
    create = OwnLoop if front_end == "own start" else getattr(strategies, name)
    return create(fraction_evaluate=0.0)


def run_front_end(
    front_end,
    initial,
    *,
    assigned=(),
    strategy="FedAvg",
    step=take_step,
    num_rounds=2,
    **settings,
):
    """Train two clients. The arrays are named by their indices on all front ends."""
    outcome, pack = Outcome(), Request.pack

    def record_request(request):
        if request.purpose == TRAIN:
            outcome.requests.append(request)
        return pack(request)

    def train(arrays):
        outcome.received.append([x.copy() for x in arrays])
        return step(arrays)

    class Client(legacy_runs.Quadratic):
        def fit(self, parameters, config):
            return train(parameters), 1, {}

    def train_by_name(arrays, partition):
        return {str(i): x for i, x in enumerate(train(list(arrays.values())))}

    grid = LoopbackGrid(app_of(train_by_name), 2)
    server = _create_strategy(front_end, strategy, initial)
    if front_end == "CompressedGrid":
        wrapper = grid = CompressedGrid(grid, strategy=server, **settings)
    else:
        wrapper = server = Compressed(server, **settings)
    for name, value in dict(assigned).items():
        setattr(wrapper, name, value)
    with patch.object(Request, "pack", record_request):
        if front_end == "legacy":
            clients = legacy_runs.wrapped(Client, 2)
            outcome.final, _ = legacy_runs.train(server, clients, num_rounds)
        else:
            result = server.start(grid, ArrayRecord(initial), num_rounds)
            outcome.final = result.arrays.to_numpy_ndarrays()
    outcome.run = grid._run if wrapper is grid else server._current_run
    return outcome
