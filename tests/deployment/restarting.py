"""A small app on both APIs, whose server pauses so that a test can restart processes.

The legacy app runs as ``python -m tests.deployment.restarting FUNCTION ARGUMENTS``.
"""

import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import flwr as fl
import grpc
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressedClient, CompressionMod
from fl_lowrank.strategies import Compressed
from tests.support.legacy_runs import (
    LARGE_SHAPES,
    LargeQuadratic,
    fedavg,
    initial_model,
    large_parameters,
)

NUM_CLIENTS = 2
NUM_ROUNDS = 7


class Client(LargeQuadratic):
    """Appends the round of each call to a file."""

    def __init__(self, folder: Path, index: int) -> None:
        super().__init__(index)
        self.folder = folder

    def _record_call(self, task: str, round_: int) -> None:
        with (self.folder / f"{task}-{self.index}").open("a") as file:
            print(round_, file=file)

    def fit(self, parameters, config):
        round_ = config["server-round"]
        self._record_call("trained", round_)
        trained, examples, _ = super().fit(parameters, config)
        return trained, examples, {"round": round_}

    def evaluate(self, parameters, config):
        """Return the client's index as its loss, so the mean shows who has counted."""
        self._record_call("evaluated", config["server-round"])
        return float(self.index), 1, {}


def _pause(folder: Path, round_: int) -> None:
    """Wait while the test asks for it: after training, and before the checkpoint."""
    path = folder / f"pause-{round_}"
    path.with_suffix(".new").write_text(str(os.getpid()))
    path.with_suffix(".new").replace(path.with_suffix(".reached"))
    while path.exists():
        time.sleep(0.05)


def _compress(strategy, folder: Path) -> Compressed:
    path = folder / "run.ckpt"
    return Compressed(
        strategy, checkpoint=path, resume=path if path.exists() else None, seed=0
    )


def _write_rounds(strategy: Compressed, losses: dict[int, float], folder: Path) -> None:
    (folder / "losses.json").write_text(json.dumps(losses))
    (folder / "rounds.json").write_text(json.dumps(strategy.ledger.rounds()))


server_app = ServerApp()
client_app = ClientApp(mods=[CompressionMod()])


@server_app.main()
def run_server(grid: Grid, context: Context) -> None:
    folder = Path(context.run_config["folder"])

    def aggregate_metrics(contents, key):
        _pause(folder, contents[0]["metrics"]["round"])
        return MetricRecord()

    inner = FedAvg(train_metrics_aggr_fn=aggregate_metrics)
    strategy = _compress(inner, folder)
    result = strategy.start(grid, ArrayRecord(initial_model(LARGE_SHAPES)), NUM_ROUNDS)
    losses = {i: row["loss"] for i, row in result.evaluate_metrics_clientapp.items()}
    _write_rounds(strategy, losses, folder)


@client_app.train()
def train(message: Message, context: Context) -> Message:
    folder = Path(context.run_config["folder"])
    client = Client(folder, context.node_config["partition-id"])
    received = message.content["arrays"].to_numpy_ndarrays()
    trained, examples, metrics = client.fit(received, message.content["config"])
    content = RecordDict({"arrays": ArrayRecord(trained)})
    content["metrics"] = MetricRecord(metrics | {"num-examples": examples})
    return Message(content, reply_to=message)


@client_app.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    folder = Path(context.run_config["folder"])
    client = Client(folder, context.node_config["partition-id"])
    received = message.content["arrays"].to_numpy_ndarrays()
    loss, examples, _ = client.evaluate(received, message.content["config"])
    metrics = MetricRecord({"loss": loss, "num-examples": examples})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


def serve(address: str, folder: str) -> None:
    def aggregate_metrics(pairs):
        _pause(Path(folder), pairs[0][1]["round"])
        return {}

    inner = fedavg(
        initial_parameters=large_parameters(),
        num_clients=NUM_CLIENTS,
        on_evaluate_config_fn=lambda round_: {"server-round": round_},
        on_fit_config_fn=lambda round_: {"server-round": round_},
        fit_metrics_aggregation_fn=aggregate_metrics,
    )
    strategy = _compress(inner, Path(folder))
    config = fl.server.ServerConfig(NUM_ROUNDS)
    history = fl.server.start_server(
        server_address=address, config=config, strategy=strategy
    )
    _write_rounds(strategy, dict(history.losses_distributed), Path(folder))


def join(address: str, folder: str, index: str) -> None:
    """Train, and connect again whenever the server is gone."""
    memory = Path(folder, f"memory-{index}")
    client = CompressedClient(
        Client(Path(folder), int(index)), name=index, memory=memory
    )
    Path(folder, f"started-{index}").touch()
    while True:
        with suppress(grpc.RpcError):
            return fl.client.start_client(server_address=address, client=client)
        time.sleep(1.0)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
