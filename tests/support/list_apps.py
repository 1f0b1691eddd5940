"""Runs an app on lists of arrays with either Flower API, plain or compressed."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as legacy_strategies
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.strategies import Compressed, Ledger
from fl_lowrank.strategies.running.run import Run
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs as legacy
from tests.support.small_runs import logged, partition_of

APIS = "message", "legacy"
NUM_CLIENTS = 3
Model = list[np.ndarray]


def average(model: Model, replies: Sequence[Model], round_: int) -> Model:
    return [np.mean(arrays, 0) for arrays in zip(*replies, strict=True)]


@dataclass
class Outcome:
    """The last model, the tensor bytes of both links, and what the server reports."""

    model: Model
    num_bytes: int
    ledger: Ledger
    warnings: list[str]

    def list_reasons(self, direction: str) -> dict[str, set[str]]:
        """Return the reasons that each array has had on a link."""
        reasons = dict[str, set[str]]()
        for row in self.ledger.arrays():
            if row["direction"] == direction and row["array"]:
                reasons.setdefault(row["array"], set()).add(row["reason"])
        return reasons

    def compute_last_ratio(self, direction: str) -> float:
        last = self.ledger.rounds()[-1]
        return last[f"bytes_{direction}_dense"] / last[f"bytes_{direction}"]


@dataclass
class ListApp:
    """``train(model, client, round)`` and ``aggregate(model, replies, round)``."""

    initial: Model
    train: Callable[[Model, int, int], Model]
    aggregate: Callable[[Model, Sequence[Model], int], Model] = average
    num_rounds: int = 6
    num_clients: int = NUM_CLIENTS
    _model: Model = field(default_factory=list)

    def compare(self, api: str, **settings: Any) -> tuple[Outcome, Outcome]:
        """Run plain and compressed, and check the ledger against the transport."""
        plain, found = self.run(api, None), self.run(api, settings)
        check_ledger(found.ledger, found.num_bytes, plain.num_bytes)
        return plain, found

    def run(self, api: str, settings: dict[str, Any] | None) -> Outcome:
        self._model = self.initial
        run = self._run_legacy if api == "legacy" else self._run_messages
        with logged() as lines:
            strategy, num_bytes = run(settings)
        ledger = Ledger() if settings is None else strategy.ledger
        lines = [line for line in lines if "Compress" in line]
        return Outcome(self._model, num_bytes, ledger, lines)

    def _step(self, replies: Sequence[Model], round_: int) -> Model:
        assert len(replies) == self.num_clients
        self._model = self.aggregate(self._model, replies, round_)
        return self._model

    def _run_messages(self, settings: dict[str, Any] | None) -> tuple[Any, int]:
        app = ClientApp(mods=[] if settings is None else [CompressionMod()])

        @app.train()
        def train(message, context):
            model = message.content["arrays"].to_numpy_ndarrays()
            round_ = message.content["config"]["server-round"]
            arrays = ArrayRecord(self.train(model, partition_of(context), round_))
            metrics = MetricRecord({"num-examples": 1})
            content = RecordDict({"arrays": arrays, "metrics": metrics})
            return Message(content, reply_to=message)

        class Custom(FedAvg):
            def aggregate_train(_, server_round, replies):
                records = [r.content["arrays"] for r in replies if r.has_content()]
                models = [record.to_numpy_ndarrays() for record in records]
                return ArrayRecord(self._step(models, server_round)), None

        grid = LoopbackGrid(app, self.num_clients)
        strategy = Custom(fraction_evaluate=0.0)
        strategy = (
            strategy if settings is None else Compressed(strategy, seed=0, **settings)
        )
        strategy.start(grid, ArrayRecord(self.initial), self.num_rounds)
        return strategy, grid.array_bytes_up + grid.array_bytes_down

    def _run_legacy(self, settings: dict[str, Any] | None) -> tuple[Any, int]:
        app = self

        class Client(NumPyClient):
            def __init__(self, index):
                self.index = index

            def fit(self, parameters, config):
                return app.train(parameters, self.index, config["round"]), 1, {}

        class Custom(legacy_strategies.FedAvg):
            def aggregate_fit(self, server_round, results, failures):
                models = [parameters_to_ndarrays(r.parameters) for _, r in results]
                return ndarrays_to_parameters(app._step(models, server_round)), {}

        strategy = Custom(
            **legacy.options(
                self.num_clients,
                initial_parameters=ndarrays_to_parameters(self.initial),
                fraction_evaluate=0.0,
                on_fit_config_fn=lambda round_: {"round": round_},
            )
        )
        clients = [Client(i) for i in range(self.num_clients)]
        if settings is not None:
            strategy = Compressed(strategy, seed=0, **settings)
            clients = [CompressedClient(c, name=c.index) for c in clients]
        proxies = legacy.proxies_of(clients)
        legacy.train(strategy, proxies, self.num_rounds)
        return strategy, sum(proxy.tensor_bytes for proxy in proxies)


def check_ledger(ledger: Ledger, counted: int, plain: int) -> None:
    """Compare a ledger with the bytes that the transport has counted."""
    num_messages = sum(totals.num_messages for totals in ledger.totals.values())
    headers = 1000 * num_messages
    assert ledger.bytes_of() == pytest.approx(counted, abs=0.02 * counted + headers / 2)
    assert counted <= plain + headers
    rows = ledger.arrays()
    assert sum(row["bytes"] for row in rows) == ledger.bytes_of()
    for row in rows:
        assert row["bytes"] >= 0
        assert row["array"] or row["bytes"] <= 2 * headers


@contextmanager
def collect_ledgers() -> Iterator[list[Ledger]]:
    """Collect the ledgers of all runs that begin, whichever wrapper owns them."""
    ledgers, begin = list[Ledger](), Run.begin

    def begin_and_collect(run: Run, *arguments: Any, **options: Any) -> Any:
        progress = begin(run, *arguments, **options)
        ledgers.append(run.state.ledger)
        return progress

    with patch.object(Run, "begin", begin_and_collect):
        yield ledgers
