"""Runs an app on either API, with compression or with plain Flower."""

from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import (
    EvaluateIns,
    FitIns,
    ndarrays_to_parameters,
    parameters_to_ndarrays,
)
from flwr.server import Server, SimpleClientManager
from flwr.server import strategy as legacy
from flwr.serverapp import strategy as flower

from fl_lowrank.clients import CompressedClient
from tests.support.legacy_runs import proxies_of
from tests.trained.apps import FORMS, App
from tests.trained.methods import Shared
from tests.trained.tasks import Model, prepare_task

try:
    from fl_lowrank.compare.running.pairing import Pairing
except ModuleNotFoundError:  # ``--against`` runs this file on releases up to 0.25
    from fl_lowrank.compare.pairing import Pairing

_OPTIONS = {"FedAvg": {}, "FedAvgM": {"server_momentum": 0.5}}


class Run:
    """One run of an app: the steps that both APIs share, and what they observe.

    A model's *version* is the number of rounds that have trained it.

    Attributes
    ----------
    models : dict
        By version, the server's model for each client.
    losses : list
        For each client, the version and the loss of each model that it has scored.
    num_missing : int
        The number of requests whose replies the strategy has not received.
    """

    def __init__(self, app: App, seed: int) -> None:
        task = prepare_task(app.task, seed, is_pretrained=app.start == "pretrained")
        self.seed = seed
        self.form = FORMS[app.form]
        self.tasks = task.split(self.form.num_clients)
        self.method = self.form.method(self.tasks)
        self.model = task.initial
        self.models: dict[int, list[Model]] = {}
        self.losses: list[list[tuple[int, float]]] = [[] for _ in self.tasks]
        self.num_missing = 0
        self.bytes_up = self.bytes_down = 0

    def configure(self, purpose: str, round_: int, model: Model) -> dict[int, Model]:
        """Return the models to send, by client."""
        self.model = model
        models = [self.method.select_model(model, c) for c in range(len(self.tasks))]
        self.models[round_ - (purpose == "train")] = models
        clients = self.form.select_clients(purpose, round_, self.seed)
        self.num_missing += len(clients)
        return {client: models[client] for client in clients}

    def answer(self, purpose: str, round_: int, client: int, model: Model) -> Model:
        """Score the model that a client has received, and train it if asked to."""
        if self.form.is_scored(round_):
            loss = self.tasks[client].compute_loss(model)
            self.losses[client].append((round_ - (purpose == "train"), loss))
        return self.method.train(model, client, round_) if purpose == "train" else []

    def count_replies(self, replies: Any, weight_key: str = "") -> MetricRecord:
        """Count replies; Flower calls this to aggregate their metrics."""
        self.num_missing -= len(replies)
        return MetricRecord()

    def aggregate(self, replies: dict[int, Model]) -> Model:
        self.count_replies(replies)
        return self.method.aggregate(self.model, dict(sorted(replies.items())))


def run_app(app: App, seed: int, settings: dict[str, Any] | None) -> Run:
    """Run an app with the arguments of `Compressed`; None selects plain Flower."""
    run = Run(app, seed)
    with Pairing(settings, seed) as pairing:
        (_run_legacy_api if app.api == "legacy" else _run_message_api)(run, pairing)
    return run


def _run_message_api(run: Run, pairing: Pairing) -> None:
    names = list(run.tasks[0].module.state_dict())
    nodes = range(10, 10 + run.form.num_clients)

    def to_record(model: Model) -> ArrayRecord:
        return ArrayRecord(dict(zip(names, map(Array, model), strict=True)))

    def to_model(arrays: ArrayRecord) -> Model:
        return [arrays[name].numpy() for name in names]

    def answer(message, context):
        trained = run.answer(
            message.metadata.message_type,
            message.content["config"]["server-round"],
            nodes.index(context.node_id),
            to_model(message.content["arrays"]),
        )
        content = RecordDict({"metrics": MetricRecord({"num-examples": 1})})
        if trained:
            content["arrays"] = to_record(trained)
        return Message(content, reply_to=message)

    def create_messages(purpose, round_, arrays):
        config = ConfigRecord({"server-round": round_})
        for client, model in run.configure(purpose, round_, to_model(arrays)).items():
            own = arrays if model is run.model else to_record(model)
            content = RecordDict({"arrays": own, "config": config})
            yield Message(content, nodes[client], purpose)

    class Sampling(getattr(flower, run.form.strategy)):
        def configure_train(self, server_round, arrays, config, grid):
            # A server optimizer takes note of the model here.
            super().configure_train(server_round, arrays, config, grid)
            return list(create_messages("train", server_round, arrays))

        def configure_evaluate(self, server_round, arrays, config, grid):
            return list(create_messages("evaluate", server_round, arrays))

    class Custom(Sampling):
        def aggregate_train(self, server_round, replies):
            models = {
                nodes.index(m.metadata.src_node_id): to_model(m.content["arrays"])
                for m in replies
                if m.has_content()
            }
            return to_record(run.aggregate(models)), None

    client_app = ClientApp()
    client_app.train()(answer)
    client_app.evaluate()(answer)
    grid = pairing.connect(client_app, len(nodes), node_ids=nodes)
    strategy = (Sampling if run.form.method is Shared else Custom)(
        train_metrics_aggr_fn=run.count_replies,
        evaluate_metrics_aggr_fn=run.count_replies,
        **_OPTIONS[run.form.strategy],
    )
    strategy.start(grid, to_record(run.model), num_rounds=run.form.num_rounds)
    run.bytes_up = grid.bytes_up
    run.bytes_down = grid.bytes_down


def _run_legacy_api(run: Run, pairing: Pairing) -> None:
    class Client(NumPyClient):
        def __init__(self, index):
            self.index = index

        def fit(self, parameters, config):
            return run.answer("train", config["round"], self.index, parameters), 1, {}

        def evaluate(self, parameters, config):
            run.answer("evaluate", config["round"], self.index, parameters)
            return 0.0, 1, {}

    def create_instructions(purpose, round_, parameters, manager):
        kind = FitIns if purpose == "train" else EvaluateIns
        models = run.configure(purpose, round_, parameters_to_ndarrays(parameters))
        for client, model in models.items():
            own = parameters if model is run.model else ndarrays_to_parameters(model)
            yield manager.all()[cids[client]], kind(own, {"round": round_})

    class Sampling(getattr(legacy, run.form.strategy)):
        def configure_fit(self, server_round, parameters, client_manager):
            arguments = server_round, parameters, client_manager
            return list(create_instructions("train", *arguments))

        def configure_evaluate(self, server_round, parameters, client_manager):
            arguments = server_round, parameters, client_manager
            return list(create_instructions("evaluate", *arguments))

        def aggregate_fit(self, server_round, results, failures):
            if run.form.method is Shared:
                return super().aggregate_fit(server_round, results, failures)
            models = {
                cids.index(proxy.cid): parameters_to_ndarrays(result.parameters)
                for proxy, result in results
            }
            return ndarrays_to_parameters(run.aggregate(models)), {}

    clients = [Client(index) for index in range(run.form.num_clients)]
    strategy = Sampling(
        initial_parameters=ndarrays_to_parameters(run.model),
        fit_metrics_aggregation_fn=run.count_replies,
        evaluate_metrics_aggregation_fn=run.count_replies,
        **_OPTIONS[run.form.strategy],
    )
    if pairing.settings is not None:
        clients = [CompressedClient(client, name=client.index) for client in clients]
    proxies = proxies_of(clients)
    cids = [proxy.cid for proxy in proxies]
    server = Server(client_manager=SimpleClientManager(), strategy=strategy)
    for proxy in proxies:
        server.client_manager().register(proxy)
    server.fit(run.form.num_rounds, timeout=None)
    run.bytes_up = sum(proxy.bytes_up for proxy in proxies)
    run.bytes_down = sum(proxy.bytes_down for proxy in proxies)
