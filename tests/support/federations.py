"""Runs an app on dictionaries of arrays through each front end, and records it."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from fl_lowrank.wire.requests import TRAIN, Request
from tests.support.small_runs import (
    Arrays,
    logged,
    partition_of,
    record_of,
    record_requests,
)


def draw(*key: int, shape: tuple[int, ...] = (72, 64)) -> np.ndarray:
    return np.random.default_rng(key).standard_normal(shape, np.float32)


def read(record: Any) -> Arrays:
    return {name: array.numpy() for name, array in record.items()}


def take_step(model: Arrays, client: int, round_: int) -> Arrays:
    return {n: x + 0.01 * draw(client, round_, shape=x.shape) for n, x in model.items()}


@dataclass
class Federation:
    """An app whose server may edit what it sends: ``edit(model, round, client)``.

    Attributes
    ----------
    sample : callable
        Returns the clients of a round.
    models : list
        The initial model, and the result of each round.
    received : dict
        What each client's app has got, by round and client.
    requests : dict
        The request to train, by round and client.
    wrapper : Compressed or CompressedGrid
        Of the current or last run.
    """

    initial: Arrays = field(default_factory=lambda: {"w": draw(0)})
    train: Callable[[Arrays, int, int], Arrays] = take_step
    edit: Callable[[Arrays, int, int], Arrays] | None = None
    sample: Callable[[int], Any] = lambda _: (0, 1)
    base: type = FedAvg
    options: dict[str, Any] = field(default_factory=dict)
    num_clients: int = 2
    node_configs: list[dict[str, Any]] | None = None
    models: list[Arrays] = field(default_factory=list)
    received: dict[tuple[int, int], Arrays] = field(default_factory=dict)
    requests: dict[tuple[int, int], Request] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        app = ClientApp(mods=[CompressionMod()])

        @app.train()
        def train(message, context):
            client = partition_of(context)
            round_ = message.content["config"]["server-round"]
            if requests := [r for r in seen if r.purpose == TRAIN]:
                self.requests[round_, client] = requests[-1]
            model = self.received[round_, client] = read(message.content["arrays"])
            arrays = record_of(**self.train(model, client, round_))
            metrics = MetricRecord({"num-examples": 1 + client})
            content = RecordDict({"arrays": arrays, "metrics": metrics})
            return Message(content, reply_to=message)

        @app.evaluate()
        def evaluate(message, context):
            metrics = MetricRecord({"num-examples": 1, "loss": 1.0})
            return Message(RecordDict({"metrics": metrics}), reply_to=message)

        self.grid = LoopbackGrid(app, self.num_clients, node_configs=self.node_configs)
        seen = record_requests(self.grid)

    def _build_strategy(self) -> Any:
        federation = self

        class Editing(self.base):
            def configure_train(self, server_round, arrays, config, grid):
                everyone = super().configure_train(server_round, arrays, config, grid)
                messages = {m.metadata.dst_node_id: m for m in everyone}
                records, sampled = {}, []
                for client in federation.sample(server_round):
                    sampled.append(
                        message := messages[federation.grid.node_ids[client]]
                    )
                    if federation.edit is not None:
                        model = federation.edit(read(arrays), server_round, client)
                        key = b"".join(x.tobytes() for x in model.values())
                        record = records.setdefault(key, record_of(**model))
                        message.content = RecordDict(
                            {**message.content, "arrays": record}
                        )
                return sampled

        return Editing(**{"fraction_evaluate": 0.0} | self.options)

    def run(
        self,
        num_rounds: int,
        *,
        over_grid: bool = False,
        names_strategy: bool = False,
        **settings: Any,
    ) -> Federation:
        """Train with `Compressed`, or with Flower's loop over a `CompressedGrid`."""
        strategy, grid = self._build_strategy(), self.grid
        if names_strategy:
            settings["strategy"] = strategy
        if over_grid:
            grid = wrapper = CompressedGrid(grid, seed=0, **settings)
        else:
            strategy = wrapper = Compressed(strategy, seed=0, **settings)
        self.wrapper = wrapper

        def keep(round_, arrays):
            self.models[round_:] = [read(arrays)]

        with logged() as lines:
            strategy.start(
                grid, record_of(**self.initial), num_rounds, evaluate_fn=keep
            )
        self.warnings += lines
        self.ledger = wrapper.ledger
        return self

    def list_rounds(
        self, is_wanted: Callable[[Request], bool], client: int = 0
    ) -> list[int]:
        """Return the rounds in which a client's request has some property."""
        own = ((r, x) for (r, c), x in self.requests.items() if c == client)
        return sorted(round_ for round_, request in own if is_wanted(request))
