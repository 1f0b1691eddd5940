"""Small runs that together cover all kinds of messages between clients and server.

The runs use only public names, so that earlier commits can execute them too. Local
training has no reductions and its learning rate is a power of two, so all CPUs round
alike.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any

import numpy as np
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
from flwr.serverapp.strategy import (
    FedAdam,
    FedAvg,
    FedMedian,
    FedTrimmedAvg,
    Result,
    Strategy,
)
from torch import Tensor, nn

from clients import (
    CompressionMod,
    ConsensusMod,
    ContextHome,
    load_moments,
    moments_of,
)
from fl_lowrank import topology
from fl_lowrank.mixing import metropolis
from simulations.loopback import Faults, LoopbackGrid, RandomFaults
from strategies import (
    AsynchronousGossip,
    Compressed,
    CompressedGrid,
    Consensus,
    DiLoCo,
    Gossip,
    Moments,
)

LR = 0.25
NUM_STEPS = 3
FAULTS = RandomFaults(
    seed=5,
    lose_request=0.1,
    lose_reply=0.15,
    duplicate_request=0.05,
    duplicate_reply=0.1,
    delay=0.1,
    crash_before_save=0.05,
    crash_after_reply=0.1,
    lose_memory=0.05,
    offline=0.05,
)
#: The faults without duplicate or late messages.
LOSSES = replace(FAULTS, duplicate_request=0.0, duplicate_reply=0.0, delay=0.0)

TOPK = "topk(fraction=0.05) >> natural()"
#: Device and dtype of the model, independent of PyTorch's defaults.
KIND: Mapping[str, Any] = {"device": "cpu", "dtype": torch.float32}
Optimizer = Callable[[nn.Module], torch.optim.Optimizer]


@dataclass(frozen=True)
class Training:
    """One test run: a strategy on its own loopback grid.

    Attributes
    ----------
    optimizer
        Builds the optimizer of clients that exchange moments; by default, plain SGD.
    settings
        Arguments of a `CompressedGrid` that wraps the grid; None for no wrapper.
    """

    strategy: Callable[[], Strategy]
    num_rounds: int = 3
    num_nodes: int = 6
    faults: Faults = field(default_factory=Faults)
    lr: float = LR
    optimizer: Optimizer | None = None
    settings: Mapping[str, Any] | None = None

    def run(self, on_message: Callable[[Message], None]) -> Result:
        """Train, and call ``on_message`` for each delivered message."""
        grid = LoopbackGrid(
            client_app(self.optimizer),
            self.num_nodes,
            faults=self.faults,
            node_ids=range(101, 101 + self.num_nodes),
        )
        grid.on_request = grid.on_reply = on_message
        return self.strategy().start(
            grid if self.settings is None else CompressedGrid(grid, **self.settings),
            ArrayRecord(make_model().state_dict()),
            num_rounds=self.num_rounds,
            train_config=ConfigRecord({"lr": self.lr}),
        )


@cache
def numbers(name: str, shape: torch.Size) -> Tensor:
    """Draw values between -8 and 8, seeded by a name and equal on every machine.

    Ties are rare, which matters because `topk` breaks them differently on different
    CPUs.
    """
    data = random.Random(name).randbytes(4 * shape.numel())
    drawn = (np.frombuffer(data, "<i4") >> 8).astype(np.float32) / 2**20
    return torch.from_numpy(drawn).reshape(shape)


def make_model() -> nn.Module:
    """Return a model with weights, biases, BatchNorm statistics and a counter."""
    model = nn.Sequential(
        nn.Linear(20, 60, **KIND), nn.BatchNorm1d(60, **KIND), nn.Linear(60, 10, **KIND)
    )
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            parameter.copy_(numbers(name, parameter.shape))
    return model


def gradient(
    parameters: Mapping[str, Tensor], message: Message, context: Context
) -> dict[str, Tensor]:
    """Return the gradient of half the squared distance to a client's own optimum."""
    partition = context.node_config["partition-id"]
    return {
        name: x.detach() - numbers(f"{name} of {partition}", x.shape)
        for name, x in parameters.items()
        if name.endswith(("weight", "bias"))
    }


def client_app(optimizer: Optimizer | None) -> ClientApp:
    """Return an app that takes a few steps towards a client's own optimum."""
    home = ContextHome()
    mods = [CompressionMod(gradient=gradient, memory=home), ConsensusMod(memory=home)]
    app = ClientApp(mods=mods)

    @app.train()
    def train(message: Message, context: Context) -> Message:
        (key,) = message.content.array_records.keys() - {"moments"}
        (config,) = message.content.config_records.values()
        partition = int(context.node_config["partition-id"])
        model = make_model()
        model.load_state_dict(message.content[key].to_torch_state_dict())
        parameters = dict(model.named_parameters())
        steps = None if optimizer is None else optimizer(model)
        if steps is not None:
            load_moments(steps, model, message.content)
        for _ in range(NUM_STEPS):
            for name, slope in gradient(parameters, message, context).items():
                if steps is None:  # torch.optim takes seconds to import
                    parameters[name].data -= config.get("lr", LR) * slope
                parameters[name].grad = slope
            if steps is not None:
                steps.step()
        model[1].running_mean += partition
        model[1].num_batches_tracked += NUM_STEPS
        metrics = {"num-examples": 2**partition, "loss": 0.5 * partition}
        content = RecordDict({"metrics": MetricRecord(metrics)})
        content[key] = ArrayRecord(model.state_dict())
        if steps is not None:
            content["moments"] = moments_of(steps, model)
        return Message(content, reply_to=message)

    @app.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        metrics = MetricRecord({"num-examples": 4, "accuracy": 0.5})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    return app


def fedavg(kind: type[FedAvg] = FedAvg) -> FedAvg:
    """Return a strategy that samples clients, and tolerates missing replies."""
    return kind(
        fraction_train=0.7,
        fraction_evaluate=0.4,
        min_train_nodes=1,
        min_evaluate_nodes=1,
        min_available_nodes=1,
    )


def compressed(
    uplink: str | None = TOPK,
    feedback: str = "ef",
    *,
    inner: type[FedAvg] = FedAvg,
    num_rounds: int = 3,
    faults: Faults | None = None,
    lr: float = LR,
    optimizer: Optimizer | None = None,
    **settings: Any,
) -> Training:
    """Describe a run with `Compressed`."""
    return Training(
        lambda: Compressed(fedavg(inner), uplink, feedback, **settings),
        num_rounds,
        faults=faults or Faults(),
        lr=lr,
        optimizer=optimizer,
    )


def decentralised(strategy: Callable[[], Strategy], num_rounds: int = 3) -> Training:
    """Describe a decentralized run with four nodes."""
    return Training(strategy, num_rounds, num_nodes=4)


def momentum(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), LR, momentum=0.5)


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), 0.01)


UNBIASED = "sparse_dithering_unbiased(omega=0.25)"

TRAININGS = {
    "ef": compressed(),
    "ef-faults": compressed(num_rounds=7, faults=FAULTS),
    "ef21": compressed(feedback="ef21"),
    "ef21-per-node-faults": compressed(
        feedback="ef21", memory="per-node", num_rounds=7, faults=FAULTS
    ),
    "ef21sgdm-faults": compressed(
        feedback="ef21sgdm(momentum=0.5)", num_rounds=7, faults=FAULTS
    ),
    "diana": compressed(UNBIASED, "diana"),
    "dasha": compressed(UNBIASED, "dasha"),
    "plain": compressed(feedback="plain"),
    "identity": compressed("identity()"),
    "none": compressed(None),
    "downlink": compressed(downlink="topk(fraction=0.2)"),
    "downlink-faults": compressed(
        downlink="ecsq(nmse=0.1)", num_rounds=7, faults=FAULTS
    ),
    "budget": compressed("budget(bytes=1500)"),
    "rules": compressed("*.bias: f16(); *: topk(k=30)", exact="2.bias"),
    "low-rank": compressed("powersgd(rank=2)"),
    "personal": compressed(personal="2.*"),
    "importance": compressed("md_weighted_greedy(fraction=0.1) >> natural()"),
    "sketch": compressed("sketch(fraction=0.05)"),
    "schedule": compressed("topk(fraction=linear(0.5, 0.1, rounds=4))"),
    "no-step": compressed(lr=0.0),
    "fedadam": compressed(inner=FedAdam),
    "median": compressed(feedback="plain", inner=FedMedian),
    "trimmed": compressed(feedback="ef21", inner=FedTrimmedAvg, memory="per-node"),
    "diloco": compressed(inner=DiLoCo),
    "moments-momentum": compressed(
        optimizer=momentum, moments=Moments(first="f16()", down_first="f16()")
    ),
    "moments-adamw": compressed(optimizer=adamw, moments=True),
    "moments-faults": compressed(
        optimizer=adamw, moments=Moments(second_period=2), num_rounds=7, faults=FAULTS
    ),
    "waterfill": compressed("waterfill(ratio=0.01)"),
    "grid": Training(fedavg, settings={"uplink": TOPK}),
    "grid-faults": Training(
        fedavg, num_rounds=7, faults=LOSSES, settings={"uplink": TOPK}
    ),
    "grid-ef21": Training(fedavg, settings={"uplink": TOPK, "feedback": "ef21"}),
    "consensus": decentralised(
        lambda: Consensus(metropolis(topology.cycle(4)), 2, evaluate_every=3)
    ),
    "consensus-compressed": decentralised(
        lambda: Consensus(metropolis(topology.cycle(4)), 1, "topk(fraction=0.2)", 0.25)
    ),
    "gossip": decentralised(lambda: Gossip(topology.cycle(4), 2, evaluate_every=3)),
    "asynchronous-gossip": decentralised(
        lambda: AsynchronousGossip(topology.cycle(4)), num_rounds=12
    ),
}

#: Runs with matrix products or optimizer steps, whose rounding depends on the CPU.
ROUNDED = {
    "low-rank",
    "waterfill",
    "budget",
    "moments-momentum",
    "moments-adamw",
    "moments-faults",
}
