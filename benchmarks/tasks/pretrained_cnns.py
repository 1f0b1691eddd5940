"""What a new client's copy of a pretrained CNN predicts. The models are downloaded."""

from collections.abc import Callable, Iterable
from functools import partial

import torch
from flwr.app import (
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, interpolate

from fl_lowrank.compare.running.pairing import Pairing
from simulations.data import load_dataset

from ..federation import Settings, measure_in_batches

#: The name of each network's weights in timm.
NETWORKS = {
    "MobileNetV3-small": "mobilenetv3_small_100.lamb_in1k",
    "MobileNetV2": "mobilenetv2_100.ra_in1k",
    "ResNet-18": "resnet18.a1_in1k",
}
_NUM_SAMPLES = 4000
_FLEET_ROUNDS, _LOCAL_STEPS, _BATCH_SIZE = 6, 8, 24


class _NewClients(FedAvg):
    """Has two clients train and one evaluate, none of which has had a message yet."""

    def __init__(self) -> None:
        super().__init__()
        self._used = set[int]()

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        messages = super().configure_train(server_round, arrays, config, grid)
        return self._select_new(messages, 2)

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        messages = super().configure_evaluate(server_round, arrays, config, grid)
        return self._select_new(messages, 1)

    def _select_new(self, messages: Iterable[Message], count: int) -> list[Message]:
        by_node = {message.metadata.dst_node_id: message for message in messages}
        nodes = sorted(by_node.keys() - self._used)[:count]
        self._used.update(nodes)
        return [by_node[node] for node in nodes]


def _load_network(network: str, **options: int) -> nn.Module:
    import timm  # takes seconds, and the manual's tables do not need it

    return timm.create_model(NETWORKS[network], pretrained=True, **options).eval()


def _create_app(
    model: nn.Module, train: Callable[[int], None], evaluate: Callable[[int], None]
) -> ClientApp:
    """Load each received model; then call ``train(client)`` or ``evaluate(round)``."""
    app = ClientApp()

    @app.train()
    @app.evaluate()
    def reply(message: Message, context: Context) -> Message:
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        content = RecordDict({"metrics": MetricRecord({"num-examples": 1})})
        if message.metadata.message_type == "train":
            train(int(context.node_config["partition-id"]))
            content["arrays"] = ArrayRecord(model.state_dict())
        else:
            evaluate(int(message.content["config"]["server-round"]))
        return Message(content, reply_to=message)

    return app


@torch.no_grad()
def measure_first_copy(network: str, settings: Settings) -> dict[str, float]:
    """Return a first message's bits per entry, and the error of its client's logits.

    The squared error is relative to the variance of the logits over the images.
    """
    model = _load_network(network)
    images = load_dataset("cifar10", _NUM_SAMPLES).test_x[:100]
    batches = interpolate(images, 128, mode="bicubic").split(20)

    def predict() -> Tensor:
        return torch.cat([model(batch) for batch in batches])

    expected, figures = predict(), dict[str, float]()
    variance = expected.var(0, correction=0).mean()
    num_entries = sum(x.numel() for x in model.state_dict().values())

    def measure_once(client: int) -> None:
        if not figures:
            figures["error"] = float((predict() - expected).square().mean() / variance)
            figures["bits"] = 8 * grid.bytes_down / num_entries

    app = _create_app(model, measure_once, lambda _: None)
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1)
    with Pairing(settings, 0) as pairing:
        grid = pairing.connect(app, 1)
        # A run of one round would send the model exactly.
        strategy.start(grid, ArrayRecord(model.state_dict()), 2)
    return figures


def train_fleet(network: str, settings: Settings, seed: int) -> dict[str, float]:
    """Train a new head on a frozen network; return the final accuracies and bytes."""
    data = load_dataset("cifar10", _NUM_SAMPLES)
    enlarge = partial(interpolate, size=64, mode="bilinear")
    torch.manual_seed(seed)
    model = _load_network(network, num_classes=10).requires_grad_(False)
    head = model.get_classifier().requires_grad_()
    nn.init.normal_(head.weight, std=0.001)
    figures = dict[str, float]()

    def train(client: int) -> None:
        optimizer = torch.optim.AdamW(head.parameters(), lr=0.001)
        generator = torch.Generator().manual_seed(1000 * seed + client)
        for _ in range(_LOCAL_STEPS):
            batch = torch.randint(_NUM_SAMPLES, (_BATCH_SIZE,), generator=generator)
            optimizer.zero_grad()
            logits = model(enlarge(data.train_x[batch]))
            cross_entropy(logits, data.train_y[batch]).backward()
            optimizer.step()

    @torch.no_grad()
    def score() -> float:
        images, labels = enlarge(data.test_x[:1000]), data.test_y[:1000]
        return measure_in_batches(model, images, labels)

    def evaluate(round_: int) -> None:
        if round_ == _FLEET_ROUNDS:
            figures["client"] = score()

    with Pairing(settings, seed) as pairing:
        grid = pairing.connect(_create_app(model, train, evaluate), 3 * _FLEET_ROUNDS)
        initial = ArrayRecord(model.state_dict())
        result = _NewClients().start(grid, initial, _FLEET_ROUNDS)
    model.load_state_dict(result.arrays.to_torch_state_dict())
    return figures | {"server": score(), "up": grid.bytes_up, "down": grid.bytes_down}
