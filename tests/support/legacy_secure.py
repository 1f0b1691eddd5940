"""Small apps with Flower's secure aggregation, whose true means are known."""

import json
import logging
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from flwr.app import Context, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import LegacyContext, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import ServerApp

from fl_lowrank.clients import CompressionMod
from fl_lowrank.legacy import masked
from fl_lowrank.plan.causes import Cause
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid

NUM_CLIENTS = 3
#: Flower's own largest rounding error in the mean of these clients, and float32's.
ROUNDING = 3e-5
#: The NMSE that Flower's own rounding and float32 cause in an ordinary update.
EXACT = 1e-4
BOTH_MODS = CompressionMod(), secaggplus_mod


def list_warnings(caplog):
    records = (r for r in caplog.records if r.levelno >= logging.WARNING)
    return [text for r in records if "Compress" in (text := r.getMessage())]


def on_client(index, mods):
    return lambda client: mods if client == index else list(BOTH_MODS)


def is_masked_reply(reply):
    return reply.has_content() and "fitres.status" in reply.content


def create_model(*more):
    rng = np.random.default_rng(0)
    shapes = (200, 100), (100,)
    return [*(rng.normal(0.0, 0.1, s).astype(np.float32) for s in shapes), *more]


def count_examples(client):
    return 100 + 50 * client


def draw_update(shape, client, round_):
    return 0.003 * np.random.default_rng((client, round_)).standard_normal(shape)


def compute_mean_update(shape, round_, clients=range(NUM_CLIENTS)):
    updates = [draw_update(shape, client, round_) for client in clients]
    return np.average(updates, 0, [count_examples(client) for client in clients])


def take_steps(scale=lambda round_: 1.0):
    """Return training that adds a known update to each array."""

    def work(arrays, client, round_):
        return [
            x + scale(round_) * draw_update(x.shape, client, round_) for x in arrays
        ]

    return work


def jump_in(first):
    return take_steps(lambda round_: 0.02 if round_ < first else 2.0)


class Client(NumPyClient):
    def __init__(self, index, work):
        self.index, self.work = index, work

    def fit(self, parameters, config):
        arrays = self.work(parameters, self.index, config["round"])
        return arrays, count_examples(self.index), {}

    def evaluate(self, parameters, config):
        return 0.0, 1, {}


def create_app(work, mods=None):
    """``mods`` is a list, or a function from a client's index to its list."""
    mods = [CompressionMod(), secaggplus_mod] if mods is None else mods

    def client_fn(context):
        return Client(context.node_config["partition-id"], work).to_client()

    def call(message, context):
        own = mods(context.node_config["partition-id"]) if callable(mods) else mods
        return ClientApp(client_fn, own)(message, context)

    return call


class Recording(FedAvg):
    """Keeps the model after each round, and the mean that it was given."""

    def __init__(self, model, num_clients=NUM_CLIENTS, **options):
        self.models, self.means = [], {}
        super().__init__(
            **{"fraction_evaluate": 0.0, **options},
            min_available_clients=num_clients,
            initial_parameters=ndarrays_to_parameters(model),
            on_fit_config_fn=lambda round_: {"round": round_},
            evaluate_fn=lambda _, arrays, config: self.models.append(arrays),
        )

    def aggregate_fit(self, server_round, results, failures):
        self.means[server_round] = parameters_to_ndarrays(results[0][1].parameters)
        return super().aggregate_fit(server_round, results, failures)


@dataclass
class Outcome:
    inner: Recording
    strategy: object
    grid: LoopbackGrid
    plans: dict  # by round

    def measure_error(self, round_, scale=1.0, clients=range(NUM_CLIENTS), index=0):
        """Return the NMSE of a round's change of one array."""
        before, after = (self.inner.models[r][index] for r in (round_ - 1, round_))
        wanted = scale * compute_mean_update(before.shape, round_, clients)
        return np.square(after - before - wanted).sum() / np.square(wanted).sum()

    def list_ways(self, round_, count=2):
        plan = self.plans[round_]
        names = {None: "packed", plan.ranges.full_width: "full"}
        return [names.get(w, "window") for w in plan.windows or [None] * count]

    def list_causes(self, direction, name):
        """Return the causes that the ledger shows for an array."""
        rows = self.strategy.ledger.arrays()
        own = (r for r in rows if (r["direction"], r["array"]) == (direction, name))
        texts = {row["explanation"] for row in own}
        return {cause for cause in Cause if cause.message in texts}

    def count_fetched(self, round_):
        return self.strategy.ledger.round(round_)["bytes_up_evaluate"]


def federate(
    work=None,
    num_rounds=3,
    *,
    model=None,
    mods=None,
    app=None,
    inner=None,
    wrap=None,
    workflow=None,
    prepare=lambda grid: None,
    grid_options=None,
    wrap_grid=lambda grid: grid,
    **settings,
):
    """Run a workflow; ``wrap`` replaces `Compressed`, and ``prepare`` gets the grid."""
    inner = inner or Recording(model or create_model())
    strategy = wrap(inner) if wrap else Compressed(inner, seed=0, **settings)
    app = app or create_app(work or take_steps(), mods)
    grid = LoopbackGrid(app, inner.min_available_clients, **grid_options or {})
    plans = {}

    def record_plan(message):
        if record := message.content.config_records.get(masked.PLAN_KEY):
            plan = masked.unpack_plan(record[masked.PLAN_KEY])
            plans[int(message.metadata.group_id)] = plan

    grid.on_request = record_plan
    prepare(grid)
    context = Context(grid.run.run_id, 1, {}, RecordDict(), {})
    legacy = LegacyContext(context, ServerConfig(num_rounds), strategy)
    DefaultWorkflow(workflow or SecAggPlusWorkflow(3, 2))(wrap_grid(grid), legacy)
    return Outcome(inner, strategy, grid, plans)


def federate_plainly(work=None, num_rounds=3, **options):
    plain = {"mods": [secaggplus_mod], "wrap": lambda inner: inner}
    return federate(work, num_rounds, **plain | options)


client_app = ClientApp(
    lambda context: Client(context.node_config["partition-id"], jump_in(3)).to_client(),
    [CompressionMod(), secaggplus_mod],
)
server_app = ServerApp()


@server_app.main()
def _serve(grid, context):
    """Run ``client_app``, whose third round overflows, and write a report."""
    inner, config = Recording(create_model()), context.run_config
    outcome = Outcome(inner, Compressed(inner, seed=0), grid, {})
    legacy = LegacyContext(
        context, ServerConfig(config["num-rounds"]), outcome.strategy
    )
    DefaultWorkflow(SecAggPlusWorkflow(3, 2))(grid, legacy)
    report = {
        "rounds": outcome.strategy.ledger.rounds(),
        "error": outcome.measure_error(3, 2.0),
    }
    Path(config["path"]).write_text(json.dumps(report))
