"""Runs a secure app with Flower's SecAgg+, and records what the app itself can see."""

import logging
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import numpy as np
from flwr.app import Context, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import FitIns, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import LegacyContext, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.generated.secure.app import SecureApp
from tests.generated.secure.values import compute_reply, create_model

_LOGGERS = "flwr", "fl_lowrank.tools.testing.node"


class Fit(NamedTuple):
    client: int
    received: list[np.ndarray]
    returned: list[np.ndarray]
    examples: int


@dataclass
class RoundRecord:
    """One round; ``mean`` is None if the strategy got no results."""

    number: int
    model: list[np.ndarray]
    next_model: list[np.ndarray]  # as the strategy intends it
    fits: list[Fit] = field(default_factory=list)
    contributors: set[int] = field(default_factory=set)
    mean: list[np.ndarray] | None = None
    warnings: list[str] = field(default_factory=list)


class Federation:
    """The nodes of an app, its rounds, and all warnings of the library."""

    def __init__(self, app: SecureApp, *, compresses: bool = True) -> None:
        self.app, self.compresses = app, compresses
        self.rounds: list[RoundRecord] = []
        self.warnings: list[str] = []
        self.grid = LoopbackGrid(self._answer, len(app.examples), seed=app.seed)
        self._offline: set[int] = set()

    def run(self) -> None:
        with ExitStack() as stack:
            for logger in map(logging.getLogger, _LOGGERS):
                logger.addFilter(self._record_line)
                stack.callback(logger.removeFilter, self._record_line)
            if self.app.resume_after and self.compresses:
                path = Path(stack.enter_context(tempfile.TemporaryDirectory()), "run")
                self._run_workflow(self.app.resume_after, checkpoint=path)
                # There is no checkpoint if Flower has halted all rounds so far.
                saved = path if path.exists() else None
                self._run_workflow(len(self.app.rounds), resume=saved)
            else:
                self._run_workflow(len(self.app.rounds))

    def _run_workflow(self, num_rounds: int, **paths: Path | None) -> None:
        app, strategy = self.app, _Strategy(self)
        if self.compresses:
            kinds = enumerate(array.kind for array in app.arrays)
            strategy = Compressed(
                strategy,
                preset=app.preset,
                uplink=app.uplink,
                downlink=app.downlink,
                exact=[str(i) for i, kind in kinds if kind == "listed as exact"],
                seed=app.seed,
                **paths,
            )
        context = Context(self.grid.run.run_id, 1, {}, RecordDict(), {})
        workflow = DefaultWorkflow(SecAggPlusWorkflow(1.0, 2, **app.ranges._asdict()))
        workflow(self.grid, LegacyContext(context, ServerConfig(num_rounds), strategy))

    def _record_line(self, line: logging.LogRecord) -> bool:
        if line.levelno >= logging.WARNING and line.getMessage().startswith("Compress"):
            self.warnings.append(line.getMessage())
            if self.rounds:
                self.rounds[-1].warnings.append(line.getMessage())
        return False  # no line is printed

    def begin_round(self, number: int, model: list[np.ndarray]) -> list[int]:
        """Return the sampled nodes."""
        self.rounds.append(RoundRecord(number, model, model))
        sampled = []
        for client, node in enumerate(self.grid.node_ids):
            if self.app.has_mishap("lost state", number, client):
                self.grid.forget(node)
            if not self.app.has_mishap("not sampled", number, client):
                sampled.append(node)
        return sampled

    def end_round(self, number, model, config) -> None:
        self._offline.clear()

    def _answer(self, message, context):
        app, client = self.app, context.node_config["partition-id"]
        number = self.rounds[-1].number if self.rounds else 0
        record = message.content.config_records.get("secaggplus_configs", {})
        stage = record.get("stage")
        if app.has_mishap(stage, number, client):
            self._offline.add(client)
        if client in self._offline:
            raise ConnectionError

        is_plain = app.has_plain_client and client == len(app.examples) - 1
        mods = [CompressionMod()] if self.compresses and not is_plain else []

        def client_fn(context: Context):
            return _Client(self, client).to_client()

        with np.errstate(invalid="ignore"):  # Flower casts NaN to an integer
            reply = ClientApp(client_fn, [*mods, secaggplus_mod])(message, context)
        if stage == "unmask" and app.has_mishap("second request", number, client):
            self._offline.add(client)
        has_trained = stage == "collect_masked_vectors"
        if has_trained and app.has_mishap("lost reply", number, client):
            raise ConnectionError
        return reply


class _Client(NumPyClient):
    def __init__(self, federation: Federation, index: int) -> None:
        self.federation, self.index = federation, index

    def fit(self, parameters, config):
        app, round_ = self.federation.app, self.federation.rounds[-1]
        returned = compute_reply(app, parameters, round_.number, self.index)
        share = app.rounds[round_.number - 1].share
        examples = max(round(share * app.examples[self.index]), 1)
        round_.fits.append(Fit(self.index, parameters, returned, examples))
        return returned, examples, {}

    def evaluate(self, parameters, config):
        return 0.0, 1, {}


class _Strategy(FedAvg):
    def __init__(self, federation: Federation) -> None:
        app = federation.app
        super().__init__(
            fraction_evaluate=float(app.evaluates),
            initial_parameters=ndarrays_to_parameters(create_model(app)),
            evaluate_fn=federation.end_round,
        )
        # A checkpoint would warn about the federation, but not about a function.
        self.get_federation = lambda: federation

    def configure_fit(self, server_round, parameters, client_manager):
        model = parameters_to_ndarrays(parameters)
        sampled = self.get_federation().begin_round(server_round, model)
        proxies = {proxy.node_id: proxy for proxy in client_manager.all().values()}
        return [(proxies[node], FitIns(parameters, {})) for node in sampled]

    def aggregate_fit(self, server_round, results, failures):
        if not results:
            return None, {}
        federation = self.get_federation()
        app, round_ = federation.app, federation.rounds[-1]
        nodes = federation.grid.node_ids
        round_.contributors = {nodes.index(proxy.node_id) for proxy, _ in results}
        round_.mean = parameters_to_ndarrays(results[0][1].parameters)
        reply = app.rounds[server_round - 1].reply
        if reply not in ("weights", "deltas"):
            return None, {}
        round_.next_model = []
        for array, old, mean in zip(app.arrays, round_.model, round_.mean, strict=True):
            new = old + mean if reply == "deltas" and array.has_deltas else mean
            is_restored = app.restores_dtypes and array.kind != "integers"
            round_.next_model.append(
                np.array(new, array.dtype if is_restored else None)
            )
        return ndarrays_to_parameters(round_.next_model), {}
