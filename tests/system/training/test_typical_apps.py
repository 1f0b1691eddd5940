"""Typical Flower apps reach about the same accuracy with and without compression.

Each app trains on real data with a real optimizer, and uses the settings that
docs/guide/limits.md advises.
"""

import numpy as np
import pytest
import torch
from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.serverapp import Grid
from flwr.serverapp.strategy import (
    DifferentialPrivacyServerSideFixedClipping,
    FedAvg,
    Result,
    Strategy,
)
from sklearn.linear_model import SGDClassifier
from torch import nn

from fl_lowrank.strategies import CompressedGrid
from tests.support.digit_apps import (
    CLASSES,
    NUM_CLIENTS,
    NUM_ROUNDS,
    App,
    X,
    Y,
    accuracy,
    averaging,
    check,
    client_accuracy,
    network,
    plain_accuracy,
    plain_arrays,
    pytorch,
    sgd,
    state_dict_accuracy,
    with_strategy,
)

#: Tolerance for strategies that receive individual updates. Over eight initial models,
#: they ended 1 to 4 pp below plain Flower, 2.5 pp on average.
INDIVIDUAL_TOLERANCE = 0.05


class Module(nn.Module):
    """Wraps the network and counts steps in a buffer, like a LightningModule."""

    def __init__(self) -> None:
        super().__init__()
        self.model = network(norm=True)
        self.register_buffer("global_step", torch.tensor(0))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.model(x)


def lightning(message, context, x, y):
    module = Module()
    module.load_state_dict(message.content["arrays"].to_torch_state_dict())
    sgd(module, x, y)
    module.global_step += len(x) // 32
    return {"arrays": ArrayRecord(module.state_dict())}


class Adapted(nn.Module):
    """A frozen base with a low-rank adapter; only the adapter is sent."""

    def __init__(self) -> None:
        super().__init__()
        self.base = network()
        self.base.requires_grad_(requires_grad=False)
        self.lora_a = nn.Parameter(torch.linspace(-0.3, 0.3, 64 * 8).reshape(64, 8))
        self.lora_b = nn.Parameter(torch.zeros(8, 10))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.base(x) + 4 * x @ self.lora_a.sin() @ self.lora_b

    def adapter(self) -> dict[str, torch.Tensor]:
        return {k: v for k, v in self.state_dict().items() if "lora" in k}


def lora(message, context, x, y):
    model = Adapted()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict(), strict=False)
    sgd(model, x, y)
    return {"arrays": ArrayRecord(model.adapter())}


def classifier(arrays: ArrayRecord) -> SGDClassifier:
    model = SGDClassifier(loss="log_loss", learning_rate="constant", eta0=0.01)
    model.random_state = 0
    model.partial_fit(np.zeros((10, 64)), CLASSES, classes=CLASSES)
    model.coef_, model.intercept_ = map(np.array, arrays.to_numpy_ndarrays())
    return model


def scikit_learn(message, context, x, y):
    model = classifier(message.content["arrays"])
    model.partial_fit(x.astype(np.float64), y)
    return {"arrays": ArrayRecord([model.coef_, model.intercept_])}


def keras(message, context, x, y):
    """Send a list of unnamed arrays, like the result of Keras's ``get_weights()``."""
    model = network(norm=True)
    names = list(model.state_dict())
    given = message.content["arrays"].to_numpy_ndarrays()
    model.load_state_dict(
        {n: torch.from_numpy(a.copy()) for n, a in zip(names, given, strict=True)}
    )
    sgd(model, x, y)
    return {"arrays": ArrayRecord([v.numpy() for v in model.state_dict().values()])}


def list_accuracy(result: Result) -> float:
    model = network(norm=True)
    found = zip(model.state_dict(), result.arrays.to_numpy_ndarrays(), strict=True)
    model.load_state_dict({n: torch.from_numpy(np.array(a)) for n, a in found})
    return accuracy(model)


def personal(message, context, x, y):
    """Keep the last layer on the client, as personalised apps do."""
    model = network()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    if "head" in context.state:
        head = context.state["head"].to_torch_state_dict()
        model.load_state_dict(head, strict=False)
    sgd(model, x, y)
    state = model.state_dict()
    context.state["head"] = ArrayRecord({k: v for k, v in state.items() if "2." in k})
    metrics = MetricRecord({"accuracy": accuracy(model, y)})
    return {"arrays": ArrayRecord(state), "metrics": metrics}


def scaffold(message, context, x, y):
    """Correct client drift with control variates, which are sent in a second record."""
    model, lr, steps = network(), 0.1, 8
    sent = message.content["arrays"].to_torch_state_dict()
    model.load_state_dict(sent)
    global_control = message.content["controls"].to_torch_state_dict()
    local_control = {k: torch.zeros_like(v) for k, v in global_control.items()}
    if "own" in context.state:
        local_control = context.state["own"].to_torch_state_dict()
    for _ in range(steps):
        model.zero_grad()
        loss = nn.functional.cross_entropy(
            model(torch.from_numpy(x)), torch.from_numpy(y)
        )
        loss.backward()
        with torch.no_grad():
            for name, p in model.named_parameters():
                p -= lr * (p.grad - local_control[name] + global_control[name])
    new = {
        name: local_control[name]
        - global_control[name]
        + (sent[name] - value) / (steps * lr)
        for name, value in model.state_dict().items()
    }
    context.state["own"] = ArrayRecord(new)
    change = {name: value - local_control[name] for name, value in new.items()}
    return {
        "arrays": ArrayRecord(model.state_dict()),
        "control-changes": ArrayRecord(change),
    }


class Scaffold(FedAvg):
    """Averages the models, and updates the global control variate."""

    controls: dict[str, np.ndarray] | None = None

    def configure_train(self, server_round, arrays, config, grid):
        if self.controls is None:
            self.controls = {k: np.zeros_like(a.numpy()) for k, a in arrays.items()}
        controls = ArrayRecord({k: Array(v) for k, v in self.controls.items()})
        messages = list(super().configure_train(server_round, arrays, config, grid))
        for message in messages:
            content = RecordDict(dict(message.content.items()))
            content["controls"] = controls
            message.content = content
        return messages

    def aggregate_train(self, server_round, replies):
        replies = [r for r in replies if not r.has_error()]

        def mean(key: str) -> dict[str, np.ndarray]:
            records = [r.content[key] for r in replies]
            return {
                k: np.mean([r[k].numpy() for r in records], 0).astype(np.float32)
                for k in records[0]
            }

        assert self.controls is not None
        for name, change in mean("control-changes").items():
            self.controls[name] = self.controls[name] + change
        model = {k: Array(v) for k, v in mean("arrays").items()}
        return ArrayRecord(model), MetricRecord({"replies": len(replies)})


class Saving(FedAvg):
    """Overrides ``start``, and adds a method that other strategies do not have."""

    def save_to(self, folder: str) -> None:
        self.folder = folder

    def start(self, *args: object, **options: object) -> Result:
        assert self.folder
        return super().start(*args, **options)


class Counting(FedAvg):
    """Reads the individual replies before averaging them."""

    num_replies = 0

    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        self.num_replies += len(replies)
        return super().aggregate_train(server_round, replies)


def custom_loop(grid: Grid, arrays: ArrayRecord, compressed: bool) -> Result:
    """Run a custom loop on the grid, without a strategy."""
    grid = CompressedGrid(grid) if compressed else grid
    for _ in range(NUM_ROUNDS):
        content = RecordDict({"arrays": arrays, "config": ConfigRecord({"lr": 0.1})})
        messages = [Message(content, node, "train") for node in grid.get_node_ids()]
        replies = [r.content for r in grid.send_and_receive(messages)]
        weights = [r["metrics"]["num-examples"] for r in replies]
        means = {
            name: np.average([r["arrays"][name].numpy() for r in replies], 0, weights)
            for name in arrays
        }
        arrays = ArrayRecord({k: Array(v.astype(np.float32)) for k, v in means.items()})
    return Result(arrays)


def clipped() -> Strategy:
    inner = FedAvg(fraction_evaluate=0.0)
    return DifferentialPrivacyServerSideFixedClipping(inner, 0.01, 2.0, NUM_CLIENTS)


APPS: dict[str, App] = {
    "PyTorch": App(pytorch, with_strategy(averaging), plain_arrays, plain_accuracy),
    "Lightning": App(
        lightning,
        with_strategy(averaging),
        lambda: ArrayRecord(Module().state_dict()),
        lambda result: state_dict_accuracy(result, Module()),
    ),
    "LoRA": App(
        lora,
        with_strategy(averaging),
        lambda: ArrayRecord(Adapted().adapter()),
        lambda result: state_dict_accuracy(result, Adapted()),
    ),
    "scikit-learn": App(
        scikit_learn,
        with_strategy(averaging),
        lambda: ArrayRecord([np.zeros((10, 64)), np.zeros(10)]),
        lambda result: float(classifier(result.arrays).score(X[1400:], Y[1400:])),
    ),
    "lists of arrays": App(
        keras,
        with_strategy(averaging),
        lambda: ArrayRecord([v.numpy() for v in network(True).state_dict().values()]),
        list_accuracy,
    ),
    "own start()": App(
        pytorch,
        with_strategy(lambda: Saving(fraction_evaluate=0.0)),
        plain_arrays,
        plain_accuracy,
        within=INDIVIDUAL_TOLERANCE,
    ),
    "own aggregate_train()": App(
        pytorch,
        with_strategy(lambda: Counting(fraction_evaluate=0.0)),
        plain_arrays,
        plain_accuracy,
        within=INDIVIDUAL_TOLERANCE,
    ),
    "own loop": App(pytorch, custom_loop, plain_arrays, plain_accuracy),
    "SCAFFOLD": App(
        scaffold,
        with_strategy(lambda: Scaffold(fraction_evaluate=0.0)),
        plain_arrays,
        plain_accuracy,
    ),
    "personal layers": App(
        personal,
        with_strategy(averaging, personal=["2.*", "3.*"]),
        plain_arrays,
        client_accuracy,
    ),
    "differential privacy": App(
        pytorch,
        with_strategy(clipped, feedback="plain", uplink="*: topk(fraction=0.3)"),
        plain_arrays,
        plain_accuracy,
        within=0.06,
    ),
}


@pytest.mark.parametrize("name", APPS)
def test_compression_preserves_accuracy(name: str) -> None:
    check(APPS[name])
