"""Clients of which the last has byte limits, and the sizes that pass their mods."""

from collections import Counter, defaultdict

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server import strategy as legacy
from flwr.server.workflow import DefaultWorkflow
from flwr.serverapp import strategy as message_api
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.limits import DOWNLOAD_KEY, UPLOAD_KEY
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid

FRONT_ENDS = "Compressed", "CompressedGrid", "FedBuff", "legacy"
LIMIT = 2000
NOISE = 0.01
BOTH = {UPLOAD_KEY: "2kB", DOWNLOAD_KEY: LIMIT}
SHAPES = {"w0": (64, 150), "b0": (64,), "w1": (10, 64), "b1": (10,)}


def draw_model(seed=0, channels=0):
    """Return 41 kB of weights, and the running statistics of so many channels."""
    rng = np.random.default_rng(seed)
    model = {name: rng.standard_normal(shape, "f4") for name, shape in SHAPES.items()}
    if channels:
        model["bn.running_mean"] = rng.standard_normal(channels, "f4")
        model["bn.running_var"] = 1 + rng.random(channels, "f4")
    return model


def to_record(arrays):
    return ArrayRecord({name: Array(x) for name, x in arrays.items()})


def to_arrays(record):
    return {name: array.numpy() for name, array in record.items()}


def measure_distance(a, b):
    return sum(float(np.square(a[name] - b[name]).sum()) for name in b) ** 0.5


def count_bytes(message):
    records = message.content.array_records.values() if message.has_content() else ()
    return sum(len(array.data) for record in records for array in record.values())


class Fleet:
    """Clients that move their model a third of the way to a common optimum.

    Attributes
    ----------
    sizes : dict
        For each direction and site, the round and the size of each message.
    received : dict
        For each purpose and site, the model that the app got in each round.
    models : dict
        The global model after each round.
    errors : list of str
        The errors that a strategy of the Message API has been given.
    """

    def __init__(self, config=BOTH, *, count=3, model=None, faults=None, **options):
        self.model = model or draw_model()
        rng = np.random.default_rng(7)
        self.optimum = {
            name: x + 0.1 * rng.random(x.shape, "f4") * rng.choice([-1, 1], x.shape)
            for name, x in self.model.items()
        }
        self.configs = [{}] * (count - 1) + [config]
        self.limited = count - 1
        self.faults, self.options = faults, options
        self.sizes, self.received = defaultdict(list), defaultdict(dict)
        self.models, self.errors = {}, []
        self.returns_arrays = False  # from an evaluation
        self.grid = self.strategy = None
        self.fraction, self.wrap = 1.0, lambda inner: inner
        self.on_round = lambda round_: None  # after each round

    def step(self, arrays):
        return {
            name: (x + (self.optimum[name] - x) / 3).astype(x.dtype)
            for name, x in arrays.items()
        }

    def measure(self, message, context, call_next):
        site = context.node_config["partition-id"]
        records = message.content.config_records.values()
        round_ = next((r["server-round"] for r in records if "server-round" in r), 0)
        if size := count_bytes(message):
            self.sizes["down", site].append((round_, size))
        reply = call_next(message, context)
        if size := count_bytes(reply):
            self.sizes["up", site].append((round_, size))
        return reply

    def sum_rounds(self, direction, *, skip=0):
        """Return the limited site's bytes by round, without its first messages."""
        totals = Counter()
        for round_, size in self.sizes[direction, self.limited][skip:]:
            totals[round_] += size
        return totals

    def build_app(self):
        app = ClientApp(mods=[self.measure, CompressionMod(**self.options)])

        def answer(message, context):
            purpose = message.metadata.message_type
            arrays = to_arrays(message.content["arrays"])
            round_ = message.content["config"]["server-round"]
            self.received[purpose, context.node_config["partition-id"]][round_] = arrays
            content = RecordDict({"metrics": MetricRecord({"num-examples": 1})})
            if purpose == "train" or self.returns_arrays:
                content["arrays"] = to_record(self.step(arrays))
            return Message(content, reply_to=message)

        app.train()(answer)
        app.evaluate()(answer)
        return app

    def connect(self, app=None):
        self.grid = LoopbackGrid(
            app or self.build_app(),
            len(self.configs),
            node_configs=self.configs,
            faults=self.faults,
        )
        return self.grid

    def build_strategy(self, base=FedAvg, *args, **options):
        errors = self.errors

        class Watching(base):
            def aggregate_train(self, server_round, replies):
                replies = list(replies)
                errors.extend(r.error.reason for r in replies if r.has_error())
                return super().aggregate_train(server_round, replies)

            def aggregate_evaluate(self, server_round, replies):
                replies = list(replies)
                errors.extend(r.error.reason for r in replies if r.has_error())
                return super().aggregate_evaluate(server_round, replies)

        return Watching(*args, **options)

    def run(
        self,
        rounds=5,
        front_end="Compressed",
        *,
        evaluates=True,
        inner=None,
        resume=None,
        **settings,
    ):
        """Train, and return the ledger."""
        fraction = float(evaluates)
        if front_end == "legacy":
            return self.run_legacy(rounds, fraction, **settings)
        grid = self.grid or self.connect()
        if inner is None:
            kind = (FedBuff, 3, 2) if front_end == "FedBuff" else ()
            options = {"fraction_evaluate": fraction}
            if self.fraction < 1.0 and not kind:
                options["fraction_train"] = self.fraction
                options["min_available_nodes"] = len(self.configs)
            inner = self.wrap(self.build_strategy(*kind, **options))

        def keep(round_, arrays):
            self.models[round_] = to_arrays(arrays)
            self.on_round(round_)

        initial = to_record(self.model)
        if front_end == "CompressedGrid":
            self.strategy = grid = CompressedGrid(grid, seed=0, **settings)
            inner.start(grid, initial, rounds, evaluate_fn=keep)
        else:
            self.strategy = Compressed(inner, seed=0, **settings)
            self.strategy.start(grid, initial, rounds, evaluate_fn=keep, resume=resume)
        return self.strategy.ledger

    def run_legacy(self, rounds, fraction, *, workflow=None, mods=None, **settings):
        """Wrap each client, unless the app has ``mods``."""
        fleet, names = self, list(self.model)

        class Client(NumPyClient):
            def get_parameters(self, config):
                return list(fleet.model.values())

            def fit(self, parameters, config):
                arrays = dict(zip(names, parameters, strict=True))
                return list(fleet.step(arrays).values()), 1, {}

            def evaluate(self, parameters, config):
                return 0.0, 1, {}

        def client_fn(context):
            if mods:
                return Client().to_client()
            return CompressedClient(Client(), **self.options)

        def keep(round_, parameters, config):
            self.models[round_] = dict(zip(names, parameters, strict=True))
            self.on_round(round_)

        grid = self.connect(ClientApp(client_fn, mods=[self.measure, *(mods or ())]))
        initial = ndarrays_to_parameters(list(self.model.values()))
        inner = legacy.FedAvg(
            fraction_fit=self.fraction,
            fraction_evaluate=fraction,
            min_available_clients=len(self.configs),
            initial_parameters=settings.pop("initial_parameters", initial),
            on_fit_config_fn=lambda round_: {"server-round": round_},
            on_evaluate_config_fn=lambda round_: {"server-round": round_},
            evaluate_fn=keep,
        )
        settings.setdefault("exact", list(range(len(SHAPES), len(names))))
        self.strategy = Compressed(self.wrap(inner), seed=0, **settings)
        context = Context(grid.run.run_id, 1, {}, RecordDict(), {})
        legacy_context = LegacyContext(context, ServerConfig(rounds), self.strategy)
        DefaultWorkflow(workflow)(grid, legacy_context)
        return self.strategy.ledger

    def restart(self, site, config):
        """Give a site another node config, and let it lose its state."""
        node = self.grid.node_ids[site]
        self.grid.forget(node)
        self.grid.contexts[node].node_config.update(config)

    def list_trainers(self, round_):
        """Return the sites that have sent an update in a round."""
        sites = range(len(self.configs))
        return [i for i in sites if round_ in dict(self.sizes["up", i])]

    def get_usage(self):
        """Return the ledger's row of the limited site."""
        rows = {row["client"]: row for row in self.strategy.ledger.usage()}
        return rows[f"partition-{self.limited}"]


def make_private(fleet, front_end, num_sampled):
    """Wrap the fleet's strategy so that noise of `NOISE` swamps a single update."""
    module = legacy if front_end == "legacy" else message_api
    wrapper = module.DifferentialPrivacyServerSideFixedClipping
    fleet.wrap = lambda inner: wrapper(inner, 1.0, NOISE, num_sampled)


def list_noise_multipliers(fleet):
    """Return the multiplier that each changed model shows, given its contributors."""
    return [
        np.std(change) * len(fleet.list_trainers(round_)) / NOISE
        for round_ in list(fleet.models)[1:]
        if (change := fleet.models[round_]["w0"] - fleet.models[round_ - 1]["w0"]).any()
    ]
