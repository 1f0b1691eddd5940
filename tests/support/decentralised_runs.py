"""A small decentralized federation on the loopback grid."""

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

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
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result

from fl_lowrank.clients import ConsensusMod
from fl_lowrank.clients.storage.default import load_from_context
from fl_lowrank.flower.internals import Mod
from fl_lowrank.research import topology
from fl_lowrank.research.consensus import FIRST_STEP_KEY, STEPS_KEY
from fl_lowrank.research.mixing.weights import max_degree
from fl_lowrank.strategies import AsynchronousGossip, Consensus, Gossip
from fl_lowrank.strategies.decentralised.base import Decentralised
from fl_lowrank.tools.testing import LoopbackGrid

NUM_NODES = 4
DIM = 24
RATE = 0.2
CYCLE = topology.cycle(NUM_NODES)
MIXING = max_degree(CYCLE)
COMPRESSED: dict[str, Any] = {"compressor": "topk(fraction=0.5)", "gamma": 0.4}
STRATEGIES: dict[str, Callable[[], Decentralised]] = {
    "consensus": lambda: Consensus(MIXING),
    "compressed": lambda: Consensus(MIXING, **COMPRESSED),
    "gossip": lambda: Gossip(CYCLE, 3),
    "one edge": lambda: Gossip(CYCLE, 1),
    "asynchronous": lambda: AsynchronousGossip(CYCLE),
}


def target(partition: int) -> np.ndarray:
    return np.random.default_rng(partition).normal(size=DIM) + 1.0


class App:
    """Nodes that move towards their own targets during the first ``num_steps`` steps.

    With ``noise``, they take random steps instead.

    Attributes
    ----------
    moved : np.ndarray
        The sum of all local updates, in float64.
    taken : list
        The partition and number of each local step.
    """

    def __init__(
        self,
        num_steps: float = np.inf,
        mods: Sequence[Mod] | None = None,
        noise: float = 0.0,
    ):
        self.moved = np.zeros(DIM)
        self.taken: list[tuple[int, int]] = []
        self.app = ClientApp(mods=[ConsensusMod()] if mods is None else list(mods))

        @self.app.train()
        def train(message: Message, context: Context) -> Message:
            partition = int(context.node_config["partition-id"])
            (record,) = message.content.array_records.values()
            config = message.content["config"]
            before = record["w"].numpy()
            w, count = before.astype(np.float64), record["count"].numpy()
            first = int(config[FIRST_STEP_KEY])
            for number in range(first, first + int(config[STEPS_KEY])):
                self.taken.append((partition, number))
                if noise:
                    rng = np.random.default_rng((partition, number))
                    w = w + noise * rng.normal(size=DIM)
                elif number < num_steps:
                    w = w - RATE * (w - target(partition))
            after = w.astype(before.dtype)
            self.moved += after.astype(np.float64) - before
            arrays = {"w": Array(after), "count": Array(np.asarray(count + 1))}
            content = {
                "arrays": ArrayRecord(arrays),
                "metrics": MetricRecord({"loss": 1.0 + partition}),
            }
            return Message(RecordDict(content), reply_to=message)

        @self.app.evaluate()
        def evaluate(message: Message, context: Context) -> Message:
            partition = int(context.node_config["partition-id"])
            w = message.content["arrays"]["w"].numpy()
            error = float(np.linalg.norm(w - target(partition)))
            metrics = MetricRecord({"error": error, "partition": partition})
            return Message(RecordDict({"metrics": metrics}), reply_to=message)


def initial(dtype: type = np.float32) -> ArrayRecord:
    arrays = {"w": Array(np.ones(DIM, dtype)), "count": Array(np.array(0))}
    return ArrayRecord(arrays)


def train(
    strategy: Decentralised,
    app: App,
    num_rounds: int,
    grid: LoopbackGrid | None = None,
    resume: Path | None = None,
) -> tuple[Result, LoopbackGrid]:
    grid = LoopbackGrid(app.app, NUM_NODES) if grid is None else grid
    result = strategy.start(grid, initial(), num_rounds, resume=resume)
    return result, grid


def sum_of_models(strategy: Decentralised, grid: LoopbackGrid) -> np.ndarray:
    """Sum the nodes' stored models and their undelivered flows, in float64."""
    total = np.zeros(DIM)
    for client, copy, node in zip(
        strategy.relay.clients, strategy.relay.public, grid.node_ids, strict=True
    ):
        memory = load_from_context(grid.contexts[node])
        if memory is None:
            total += copy.double().numpy()
        else:
            total += memory.tensors["model/w"].double().numpy()
            total += memory.tensors["rest/w"].double().numpy()
        if client.flow is not None and (
            memory is None or memory.generation != client.flow_id
        ):
            total += client.flow.numpy()
    return total


def models(strategy: Decentralised) -> np.ndarray:
    """Return the models of the last evaluation, by vertex."""
    found = strategy.evaluation.models
    return np.stack([found[i]["w"].numpy() for i in sorted(found)])


def distance(found: np.ndarray) -> float:
    """Return the largest distance of a model from the mean."""
    return float(np.linalg.norm(found - found.mean(axis=0), axis=1).max())


class HookedConsensus(Consensus):
    """Calls a function before each round."""

    before: Callable[[int], None] = staticmethod(lambda number: None)

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        self.before(server_round)
        return super().configure_train(server_round, arrays, config, grid)
