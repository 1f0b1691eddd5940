"""Compares SecAgg+ with and without compression.

``python -m benchmarks.legacy_secure`` measures the CPU time and the peak RAM of both
ends, with ten million weights and no training. ``python -m benchmarks secure`` trains
the `TASKS`.
"""

import argparse
import gc
import logging
import multiprocessing
import os
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from statistics import fmean
from typing import Any, cast

import numpy as np
import torch
from flwr.app import Context, Message, RecordDict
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
from fl_lowrank.tools.testing.transport import become_server

from .federation import Federation, Settings, Task, build_mlp, measure_in_batches, sgd
from .tasks.large_tasks import adam, load_resnet
from .tools.peak_memory import measure_peak_bytes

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
COST_VARIANTS: dict[str, Settings] = {
    "plain SecAgg+": None,
    "windows only (`downlink=None`)": {"downlink": None},
    "default settings": {},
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


class _NoisyClient(NumPyClient):
    def __init__(self, index: int) -> None:
        self.index = index

    def fit(self, parameters: NDArrays, config: Any) -> tuple[NDArrays, int, Any]:
        rng = np.random.default_rng((self.index, config["round"]))
        arrays = [x.astype(np.float32) for x in parameters]
        for x in arrays:
            x += 0.001 * rng.standard_normal(x.shape, np.float32)
        return arrays, 100 + 40 * self.index, {}


def _answer(settings: Settings, message: Message, context: Context) -> Any:
    become_server(context.run_id)  # which lets this process create messages
    return create_app(_NoisyClient, settings)(message, context), context.state


def _read_usage() -> tuple[float, int]:
    # Without system time, whose page faults would favor compression.
    return os.times().user, measure_peak_bytes()


def measure_cost(settings: Settings, num_weights: int, num_rounds: int) -> list[float]:
    """Return the CPU seconds and the growth of RAM of the server, then the clients."""
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, spawn, initializer=_prepare_process) as clients:

        def forward(message: Message, context: Context) -> Message:
            future = clients.submit(_answer, settings, message, context)
            reply, context.state = future.result()
            return cast(Message, reply)

        before = *_read_usage(), *clients.submit(_read_usage).result()
        rng, shape = np.random.default_rng(0), (num_weights // 10_000, 1000)
        initial = [0.05 * rng.standard_normal(shape, np.float32) for _ in range(10)]
        strategy = FedAvg(
            fraction_evaluate=0.0,
            min_available_clients=NUM_SAMPLED,
            initial_parameters=ndarrays_to_parameters(initial),
            on_fit_config_fn=lambda server_round: {"round": server_round},
        )
        del initial
        grid = LoopbackGrid(cast(Any, forward), NUM_SAMPLED, raise_errors=True)
        run_workflow(grid, strategy, settings, num_rounds)
        after = *_read_usage(), *clients.submit(_read_usage).result()
    return [end - start for start, end in zip(before, after, strict=True)]


def compare_cost(num_weights: int, num_rounds: int) -> None:
    """Print one row for each variant, which runs in new processes."""
    print(
        "| | Server CPU | Server RAM | Client CPU | Client RAM |\n"
        "|---|---:|---:|---:|---:|"
    )
    spawn = multiprocessing.get_context("spawn")
    for name, settings in COST_VARIANTS.items():
        with ProcessPoolExecutor(1, spawn, initializer=_prepare_process) as server:
            usage = server.submit(measure_cost, settings, num_weights, num_rounds)
            seconds, ram, client_seconds, client_ram = usage.result()
        print(
            f"| {name} | {seconds / num_rounds:.1f} s | {ram / 1e6:.0f} MB "
            f"| {client_seconds / num_rounds / NUM_SAMPLED:.2f} s "
            f"| {client_ram / 1e6:.0f} MB |",
            flush=True,
        )


def _prepare_process() -> None:
    logging.getLogger("flwr").setLevel(logging.ERROR)
    torch.set_num_threads(1)
    gc.freeze()  # Flower collects garbage with every message


def main() -> None:
    """Measure the costs."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--weights", type=int, default=10_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    _prepare_process()
    compare_cost(arguments.weights, arguments.rounds)


if __name__ == "__main__":
    main()
