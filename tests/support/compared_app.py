"""A small app in the forms that Flower apps take; it seeds none of its generators."""

import os
import random
from pathlib import Path

import numpy as np
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.server import LegacyContext, Server, ServerConfig, SimpleClientManager
from flwr.server import strategy as legacy
from flwr.server.workflow import DefaultWorkflow
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff

NUM_ROUNDS = 3
SHAPE = 80, 64
inputs_read = []


def create_model():
    return [torch.randn(SHAPE).numpy()]


def compute_loss(model):
    return float(np.mean(model[0] ** 2))


class Client(NumPyClient):
    def __init__(self, context):
        self.index = context.node_config["partition-id"]
        self.fault = context.run_config.get("fault")

    def get_parameters(self, config):
        return create_model()

    def fit(self, parameters, config):
        if self.fault == "import":
            import a_missing_package  # noqa: F401
        noise = random.random() + np.random.rand() + np.random.default_rng().random()  # noqa: NPY002
        if self.fault == "entropy":
            noise = random.SystemRandom().random()
        if self.fault == "nan" and self.index == 0:
            noise = float("nan")
        trained = parameters[0] / 2 + 0.1 * noise * create_model()[0]
        return [trained], self.index + 1, {}

    def evaluate(self, parameters, config):
        loss = compute_loss(parameters)
        return loss, self.index + 1, {"accuracy": 1 - loss * self.index}


def answer(message, context):
    model = message.content["arrays"].to_numpy_ndarrays()
    content = RecordDict()
    if message.metadata.message_type == "train":
        trained, count, metrics = Client(context).fit(model, {})
        content["arrays"] = ArrayRecord(trained)
    else:
        loss, count, metrics = Client(context).evaluate(model, {})
        metrics["loss"] = loss
    content["metrics"] = MetricRecord(metrics | {"num-examples": count})
    return Message(content, reply_to=message)


class AnyClientApp(ClientApp):
    def __call__(self, message, context):
        folder = context.run_config["own"]
        options = {"memory": folder, "initial_arrays": create_model}

        def client_fn(context):
            client = Client(context)
            return CompressedClient(client, **options) if folder else client.to_client()

        if context.run_config["form"] in ("server", "workflow"):
            return ClientApp(client_fn)(message, context)
        app = ClientApp(mods=[CompressionMod(**options)] if folder else [])
        app.train()(answer)
        app.evaluate()(answer)
        return app(message, context)


class OwnStart(FedAvg):
    def start(self, *args, **kwargs):
        return super().start(*args, **kwargs)


class OwnServer(Server):
    def __init__(self, strategy):
        super().__init__(client_manager=SimpleClientManager())
        self.strategy = strategy


def build_legacy_strategy():
    return legacy.FedAvg(
        fraction_fit=0.25,
        fraction_evaluate=0.25,
        evaluate_fn=lambda _, model, config: (compute_loss(model), {}),
    )


def evaluate(round_, arrays):
    return MetricRecord({"loss": compute_loss(arrays.to_numpy_ndarrays())})


def run_loop(grid, arrays):
    def send(kind):
        nodes = random.sample(list(grid.get_node_ids()), 2)
        content = RecordDict({"arrays": arrays})
        return grid.send_and_receive(Message(content, node, kind) for node in nodes)

    for round_ in range(NUM_ROUNDS):
        arrays, _ = FedAvg().aggregate_train(round_, send("train"))
        send("evaluate")


def use_files():
    inputs_read.append(Path("data/input.txt").read_text())
    assert inputs_read == ["input"]
    torch.save(torch.ones(1), "results/model.pt")
    os.mkdir(Path(__file__).with_name("outputs"))


client = AnyClientApp()
server = ServerApp()


@server.main()
def main(grid, context):
    form = context.run_config["form"]
    arrays = ArrayRecord(create_model())
    if context.run_config["files"]:
        use_files()

    def wrap(inner, wrapper=Compressed):
        if not (folder := context.run_config["own"]):
            return inner
        paths = {
            key: Path(folder, key) for key in ("checkpoint", "memory_dir", "resume")
        }
        if context.run_config.get("defaults"):
            return wrapper(inner)
        return wrapper(inner, "f16()", memory="per-node", **paths)

    if form == "server":
        own = OwnServer(wrap(build_legacy_strategy()))
        ServerApp(server=own, config=ServerConfig(NUM_ROUNDS))(grid, context)
    elif form == "workflow":
        arguments = ServerConfig(NUM_ROUNDS), wrap(build_legacy_strategy())
        DefaultWorkflow()(grid, LegacyContext(context, *arguments))
    elif form == "loop":
        run_loop(wrap(grid, CompressedGrid), arrays)
    elif form == "restarts":
        for _ in range(NUM_ROUNDS):
            arrays = FedAvg(0.25, 0.25).start(grid, arrays, 1).arrays
    else:
        strategy = {
            "strategy": FedAvg(0.25, 0.25),
            "start": OwnStart(0.25, 0.25),
            "fedbuff": FedBuff(concurrency=2, buffer_size=2),
        }[form]
        wrap(strategy).start(grid, arrays, NUM_ROUNDS, evaluate_fn=evaluate)
    if context.run_config.get("fault") == "save":
        torch.save(arrays, "no such folder/model.pt")
