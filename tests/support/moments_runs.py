"""A small federation whose clients train with an optimizer that has moments."""

from collections.abc import Callable, Sequence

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
from flwr.serverapp.strategy import FedAvg, Result
from torch import nn

from fl_lowrank.clients import CompressionMod, load_moments, moments_of
from fl_lowrank.flower.internals import Mod
from fl_lowrank.rng import stream
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import partition_of

NUM_NODES = 4
STEPS = 5
EXACT = "*: identity()"
#: Lossless settings for the moments, in both directions.
IDENTITY = {"first": "identity()", "second": "identity()"}
IDENTITY |= {"down_first": "identity()", "down_second": "identity()"}

Optimizer = Callable[[nn.Module], torch.optim.Optimizer]


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 0.01)


def make_model() -> nn.Module:
    """Return an embedding with some rarely used rows, followed by two linear layers."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(40, 16), nn.Linear(16, 24), nn.Linear(24, 40))


def batches(partition: int, first: int, count: int) -> list[torch.Tensor]:
    """Return a client's deterministic batches, in which small tokens are frequent."""
    rng = stream(3, partition)
    draws = [rng.child(str(step)).uniform(32) for step in range(first, first + count)]
    return [(40 * u**2).long() for u in draws]


def train_steps(
    model: nn.Module, optimizer: torch.optim.Optimizer, tokens: Sequence[torch.Tensor]
) -> float:
    loss = torch.zeros(())
    for x in tokens:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x).float(), (x * 7 + 1) % 40)
        loss.backward()
        optimizer.step()
    return float(loss.detach())


def app(
    mods: Sequence[Mod] | None = None,
    make: Callable[[], nn.Module] = make_model,
    optimizer_of: Optimizer = adamw,
    num_steps: Callable[[int], int] = lambda partition: STEPS,
) -> ClientApp:
    client_app = ClientApp(mods=[CompressionMod()] if mods is None else list(mods))

    @client_app.train()
    def train(message: Message, context: Context) -> Message:
        partition = partition_of(context)
        model = make()
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        optimizer = optimizer_of(model)
        load_moments(optimizer, model, message.content)
        round_, steps = message.content["config"]["server-round"], num_steps(partition)
        tokens = batches(partition, (round_ - 1) * steps, steps)
        loss = train_steps(model, optimizer, tokens)
        metrics = {"num-examples": 32 * steps, "loss": loss}
        content = {
            "arrays": ArrayRecord(model.state_dict()),
            "metrics": MetricRecord(metrics),
            "moments": moments_of(optimizer, model),
        }
        return Message(RecordDict(content), reply_to=message)

    return client_app


def run(
    strategy: Compressed | None = None,
    client_app: ClientApp | None = None,
    *,
    num_rounds: int = 4,
    grid: LoopbackGrid | None = None,
    model: nn.Module | None = None,
    **options: object,
) -> Result:
    if strategy is None:
        strategy = Compressed(
            FedAvg(fraction_evaluate=0.0), EXACT, moments=True, seed=0
        )
    return strategy.start(
        grid or LoopbackGrid(client_app or app(), NUM_NODES),
        ArrayRecord((model or make_model()).state_dict()),
        num_rounds=num_rounds,
        train_config=ConfigRecord({"lr": 0.01}),
        **options,
    )


def loss_of(result: Result) -> float:
    """Return the final model's loss over all tokens."""
    model = make_model()
    model.load_state_dict(result.arrays.to_torch_state_dict())
    x = torch.arange(40)
    with torch.no_grad():
        return float(nn.functional.cross_entropy(model(x), (x * 7 + 1) % 40))
