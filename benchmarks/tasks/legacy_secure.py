"""The tasks that ``python -m benchmarks secure`` trains under SecAgg+."""

import gc
import logging
from collections.abc import Callable
from statistics import fmean
from typing import Any

import torch
from flwr.app import Context, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import FitIns, NDArrays, ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from torch import nn

from fl_lowrank.clients import CompressionMod
from fl_lowrank.errors import quiet
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid

from ..federation import Federation, Settings, Task, build_mlp, measure_in_batches, sgd
from .large_tasks import adam, load_resnet

NUM_SAMPLED, THRESHOLD = 5, 3
PRETRAINED = "Pretrained ResNet-18, two stages"


def build_cnn() -> nn.Module:
    """Build three strided convolutions with BatchNorm, for 28 x 28 pixels."""
    layers = list[nn.Module]()
    for inputs, outputs in (1, 24), (24, 64), (64, 96):
        convolution = nn.Conv2d(inputs, outputs, 3, stride=2, padding=1)
        layers += convolution, nn.BatchNorm2d(outputs), nn.ReLU()
    return nn.Sequential(*layers, build_mlp(96 * 4 * 4, 10))


def build_resnet_stages() -> nn.Module:
    """Build the first two stages of a pretrained ResNet-18, with a new head.

    BatchNorm uses each batch's statistics. The pretrained running variances reach 2300,
    so Flower's default clipping would destroy the model, also without compression.
    """
    model, _ = load_resnet()
    torch.func.replace_all_batch_norm_modules_(model)
    stem = model.conv1, model.bn1, model.relu, model.maxpool
    return nn.Sequential(*stem, model.layer1, model.layer2, build_mlp(128 * 4 * 4, 10))


TASKS = {
    "MLP": Task(),
    "MLP, three rounds": Task(num_rounds=3, evaluated_rounds=1),
    "CNN with BatchNorm": Task(
        model=build_cnn, optimizer=sgd(0.02, 0.9), num_samples=2000
    ),
    PRETRAINED: Task(
        "cifar10",
        build_resnet_stages,
        optimizer=adam(1e-3),
        num_samples=2000,
        num_rounds=10,
        evaluated_rounds=1,
        score=measure_in_batches,
    ),
}


def run_workflow(
    grid: LoopbackGrid, strategy: Any, settings: Settings, num_rounds: int
) -> None:
    """Run SecAgg+ with Flower's default ranges."""
    if settings is not None:
        strategy = Compressed(strategy, seed=0, **settings)
    context = Context(grid.run.run_id, 1, {}, RecordDict(), {})
    workflow = DefaultWorkflow(SecAggPlusWorkflow(NUM_SAMPLED, THRESHOLD))
    workflow(grid, LegacyContext(context, ServerConfig(num_rounds), strategy))


def create_app(build_client: Callable[[int], NumPyClient], settings: Settings) -> Any:
    """Return a ClientApp with Flower's mod, and with ours unless settings are None."""

    def client_fn(context: Context) -> Any:
        return build_client(int(context.node_config["partition-id"])).to_client()

    ours = [] if settings is None else [CompressionMod()]
    return ClientApp(client_fn, mods=[*ours, secaggplus_mod])


def _read_arrays(model: nn.Module) -> NDArrays:
    return [x.numpy().copy() for x in model.state_dict().values()]


def _load_arrays(model: nn.Module, arrays: NDArrays) -> nn.Module:
    pairs = zip(model.state_dict(), arrays, strict=True)
    model.load_state_dict({name: torch.tensor(x) for name, x in pairs})
    return model


class _TrainingClient(NumPyClient):
    def __init__(self, federation: Federation, index: int) -> None:
        self.federation, self.index = federation, index

    def fit(self, parameters: NDArrays, config: Any) -> tuple[NDArrays, int, Any]:
        model = _load_arrays(self.federation.model, parameters)
        self.federation.train(model, self.index, config["round"])
        return _read_arrays(model), self.federation.count_examples(self.index), {}


class _PairedFedAvg(FedAvg):
    """Samples the clients that the federation names, and scores the last models."""

    def __init__(self, federation: Federation, nodes: list[int]) -> None:
        initial = ndarrays_to_parameters(_read_arrays(federation.model))
        super().__init__(
            fraction_evaluate=0.0, initial_parameters=initial, evaluate_fn=self._score
        )
        self.federation, self.nodes, self.scores = federation, nodes, list[float]()

    def configure_fit(
        self, server_round: int, parameters: Any, client_manager: Any
    ) -> Any:
        proxies = {proxy.node_id: proxy for proxy in client_manager.all().values()}
        instruction = FitIns(parameters, {"round": server_round})
        sampled = self.federation.sample_clients(server_round)
        return [(proxies[self.nodes[client]], instruction) for client in sampled]

    def _score(self, server_round: int, arrays: NDArrays, config: Any) -> None:
        federation = self.federation
        if federation.is_scored(server_round):
            self.scores.append(federation.score(_load_arrays(federation.model, arrays)))


def train(task: Task, seed: int, settings: Settings) -> tuple[float, int, int]:
    """Return a run's accuracy in percent, and its bytes up and down."""
    federation = Federation(task, seed)
    app = create_app(lambda index: _TrainingClient(federation, index), settings)
    grid = LoopbackGrid(app, task.num_clients, raise_errors=True)
    strategy = _PairedFedAvg(federation, grid.node_ids)
    gc.freeze()  # Flower collects garbage with every message
    with quiet(logging.ERROR):
        run_workflow(grid, strategy, settings, task.num_rounds)
    gc.unfreeze()
    return fmean(strategy.scores), grid.bytes_up, grid.bytes_down
