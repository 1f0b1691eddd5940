"""The Flower apps that `benchmarks.manual.fresh_processes` deploys.

That benchmark measures imports, so each function imports what only some apps use.
"""

import json
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Context
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import NDArrays, ndarrays_to_parameters

NUM_CLIENTS = 2
#: The shapes of each framework's model: a CNN, and a softmax regression.
SHAPES = {
    "torch": [(16, 1, 5, 5), (64, 16, 5, 5), (100, 1024)],
    "numpy": [(784, 100)],
}
_NUM_STEPS, _BATCH_SIZE, _NUM_CLASSES, _LR = 10, 32, 100, 0.05


def _compute_cnn_gradients(arrays: NDArrays, images: Any, labels: Any) -> NDArrays:
    import torch
    from torch.nn import functional

    *kernels, head = weights = [torch.tensor(x, requires_grad=True) for x in arrays]
    x = torch.from_numpy(images)
    for kernel in kernels:
        x = functional.max_pool2d(functional.conv2d(x, kernel), 2).relu()
    loss = functional.cross_entropy(x.flatten(1) @ head.T, torch.from_numpy(labels))
    return [gradient.numpy() for gradient in torch.autograd.grad(loss, weights)]


def _compute_softmax_gradients(arrays: NDArrays, images: Any, labels: Any) -> NDArrays:
    x = images.reshape(len(images), -1)
    errors = np.exp(x @ arrays[0])
    errors /= errors.sum(axis=1, keepdims=True)
    errors[np.arange(len(x)), labels] -= 1.0
    return [x.T @ errors / len(x)]


_GRADIENTS = {"torch": _compute_cnn_gradients, "numpy": _compute_softmax_gradients}


class _Client(NumPyClient):
    """Runs SGD on random images, which train as fast as real ones."""

    def __init__(self, framework: str, context: Context) -> None:
        self._compute_gradients = _GRADIENTS[framework]
        self._partition = int(context.node_config["partition-id"])

    def fit(self, parameters: NDArrays, config: Any) -> tuple[NDArrays, int, Any]:
        rng = np.random.default_rng((self._partition, config["round"]))
        arrays = [x.astype(np.float32) for x in parameters]
        for _ in range(_NUM_STEPS):
            images = rng.standard_normal((_BATCH_SIZE, 1, 28, 28), np.float32)
            labels = rng.integers(_NUM_CLASSES, size=_BATCH_SIZE)
            gradients = self._compute_gradients(arrays, images, labels)
            arrays = [x - _LR * g for x, g in zip(arrays, gradients, strict=True)]
        return arrays, _NUM_STEPS * _BATCH_SIZE, {}


def _build_client(framework: str, *, secure: bool, compressed: bool) -> ClientApp:
    """Return the ClientApp; a plain one does not import fl-lowrank."""
    mods = [secaggplus_mod] if secure else []
    if compressed:
        from fl_lowrank.clients import CompressionMod

        mods.insert(0, CompressionMod())
    return ClientApp(lambda context: _Client(framework, context).to_client(), mods=mods)


def _build_server(framework: str, *, secure: bool, compressed: bool) -> Any:
    """Return the ServerApp, which adds a line to ``rounds.jsonl`` after each round."""
    from flwr.server import Grid, LegacyContext, ServerApp, ServerConfig
    from flwr.server.strategy import FedAvg
    from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow

    server = ServerApp()

    @server.main()
    def main(grid: Grid, context: Context) -> None:
        folder = Path(str(context.run_config["out"]))
        folder.mkdir(exist_ok=True)

        def record_round(number: int, arrays: NDArrays, config: Any) -> None:
            line = json.dumps({"round": number, "std": float(arrays[-1].std())})
            with (folder / "rounds.jsonl").open("a", encoding="utf-8") as file:
                print(line, file=file)

        rng = np.random.default_rng(0)
        initial = [0.05 * rng.standard_normal(x, np.float32) for x in SHAPES[framework]]
        strategy: Any = FedAvg(
            fraction_evaluate=0.0,
            min_available_clients=NUM_CLIENTS,
            accept_failures=False,
            initial_parameters=ndarrays_to_parameters(initial),
            on_fit_config_fn=lambda number: {"round": number},
            evaluate_fn=record_round,
        )
        if compressed:
            from fl_lowrank.strategies import Compressed

            strategy = Compressed(strategy, seed=0)
        config = ServerConfig(int(context.run_config["num-rounds"]))
        workflow = DefaultWorkflow(SecAggPlusWorkflow(1.0, 1.0) if secure else None)
        workflow(grid, LegacyContext(context, config, strategy))

    return server


def build_apps(**settings: Any) -> tuple[Any, ClientApp]:
    """Return the ServerApp and the ClientApp."""
    return _build_server(**settings), _build_client(**settings)
