"""Small runs that together cover all kinds of messages between clients and server.

The runs use only public names, so that earlier commits can execute them too. Local
training has no reductions and its learning rate is a power of two, so all CPUs round
alike.
"""

import os
import random
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any
from unittest.mock import patch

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
from fl_lowrank.flower.coalescing import is_coalesced, separate
from fl_lowrank.mixing import metropolis
from fl_lowrank.tools.testing import Faults, LoopbackGrid, RandomFaults
from strategies import (
    AsynchronousGossip,
    Compressed,
    CompressedGrid,
    Consensus,
    DiLoCo,
    Gossip,
    Moments,
)
from tests.conversations.legacy import Listener, Records, run_legacy_api

LR = 0.25
NUM_STEPS = 3
#: Width of a model that is large enough for the default downlink to compress it.
WIDE = 128
#: Splits that model into four shards, one of them a single larger array.
SHARD_BYTES = 12_000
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
    width
        Width of an additional square layer; 0 for a model without one.
    shard_bytes
        Size of a shard; None for the default, which no model here exceeds.
    """

    strategy: Callable[[], Strategy]
    num_rounds: int = 3
    num_nodes: int = 6
    faults: Faults = field(default_factory=Faults)
    lr: float = LR
    optimizer: Optimizer | None = None
    settings: Mapping[str, Any] | None = None
    width: int = 0
    shard_bytes: int | None = None

    def run(self, listen: Listener) -> Records:
        """Train, and report each delivered message; return the model and metrics."""
        with patch.dict(os.environ, FL_LOWRANK_SHARD_BYTES=str(self.shard_bytes or "")):
            return self._train(listen)

    def _train(self, listen: Listener) -> Records:
        grid = LoopbackGrid(
            client_app(self.optimizer, self.width),
            self.num_nodes,
            faults=self.faults,
            node_ids=range(101, 101 + self.num_nodes),
        )
        grid.on_request = grid.on_reply = lambda m: listen(*describe_message(m))
        result = self.strategy().start(
            grid if self.settings is None else CompressedGrid(grid, **self.settings),
            ArrayRecord(make_model(self.width).state_dict()),
            num_rounds=self.num_rounds,
            train_config=ConfigRecord({"lr": self.lr}),
        )
        return dict(list_records(result))


class LegacyTraining(Training):
    """A run on the legacy API, in which ``settings`` are those of `Compressed`."""

    def _train(self, listen: Listener) -> Records:
        initial = make_model(self.width).state_dict()

        def fit(arrays: list[np.ndarray], partition: int) -> list[np.ndarray]:
            trained = dict(zip(initial, arrays, strict=True))
            for name, x in trained.items():
                if name.endswith(("weight", "bias")):
                    optimum = numbers(f"{name} of {partition}", initial[name].shape)
                    trained[name] = x - self.lr * (x - optimum.numpy())
            trained["1.running_mean"] = trained["1.running_mean"] + partition
            trained["1.num_batches_tracked"] = trained["1.num_batches_tracked"] + 1
            return list(trained.values())

        arrays, settings = [x.numpy() for x in initial.values()], self.settings or {}
        sizes = self.num_nodes, self.num_rounds
        return run_legacy_api(arrays, fit, settings, *sizes, listen)


def describe_message(message: Message) -> tuple[str, Records]:
    """Return a label for a message, and its records."""
    metadata = message.metadata
    if not metadata.reply_to_message_id:
        label = f"{metadata.message_type} request to node {metadata.dst_node_id}"
    elif message.has_error():
        label = f"error {message.error.code} from node {metadata.src_node_id}"
    else:
        label = f"{metadata.message_type} reply from node {metadata.src_node_id}"
    content = message.content if message.has_content() else RecordDict()
    if is_coalesced(content):
        content = separate(content)
    return label, content


def list_records(result: Result) -> Iterator[tuple[str, Mapping[str, object]]]:
    """Yield the final model, and the metrics of all rounds."""
    yield "arrays", result.arrays
    for name in ("train_metrics_clientapp", "evaluate_metrics_clientapp"):
        for round_, metrics in getattr(result, name).items():
            yield f"{name} {round_}", metrics


@cache
def numbers(name: str, shape: torch.Size) -> Tensor:
    """Draw values between -8 and 8, seeded by a name and equal on every machine.

    Ties are rare, which matters because `topk` breaks them differently on different
    CPUs. A wide square matrix is nearly of rank 1, so that `waterfill` sends factors.
    """
    data = random.Random(name).randbytes(4 * shape.numel())
    drawn = (np.frombuffer(data, "<i4") >> 8).astype(np.float32) / 2**20
    x = torch.from_numpy(drawn).reshape(shape)
    return (x[:, :1] * x[:1] + x) / 16 if shape == (WIDE, WIDE) else x


def make_model(width: int = 0) -> nn.Module:
    """Return a model with weights, biases, BatchNorm statistics and a counter."""
    hidden = width or 60
    model = nn.Sequential(
        nn.Linear(20, hidden, **KIND),
        nn.BatchNorm1d(hidden, **KIND),
        *([nn.Linear(width, width, **KIND)] if width else []),
        nn.Linear(hidden, 10, **KIND),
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


def client_app(optimizer: Optimizer | None, width: int = 0) -> ClientApp:
    """Return an app that takes a few steps towards a client's own optimum."""
    home = ContextHome()
    mods = [CompressionMod(gradient=gradient, memory=home), ConsensusMod(memory=home)]
    app = ClientApp(mods=mods)

    @app.train()
    def train(message: Message, context: Context) -> Message:
        (key,) = message.content.array_records.keys() - {"moments"}
        (config,) = message.content.config_records.values()
        partition = int(context.node_config["partition-id"])
        model = make_model(width)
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
        lambda: Compressed(fedavg(inner), uplink, feedback, seed=0, **settings),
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
DEFAULT = Training(lambda: Compressed(fedavg(), seed=0), num_rounds=4, width=WIDE)
LEGACY = LegacyTraining(fedavg, num_rounds=4, width=WIDE)
#: Runs with the default compressors on both links.
DEFAULTS = {
    "default": DEFAULT,
    "default-faults": replace(DEFAULT, num_rounds=7, faults=FAULTS),
    "default-fedadam": replace(
        DEFAULT, strategy=lambda: Compressed(fedavg(FedAdam), seed=0)
    ),
    "default-median": replace(
        DEFAULT, strategy=lambda: Compressed(fedavg(FedMedian), seed=0)
    ),
    "default-grid": replace(DEFAULT, strategy=fedavg, settings={}),
    "default-legacy": LEGACY,
}
DEFAULTS |= {
    f"{name}-shards": replace(training, shard_bytes=SHARD_BYTES)
    for name, training in DEFAULTS.items()
}
BOTH_LINKS = {"uplink": TOPK, "downlink": "topk(fraction=0.2)"}

TRAININGS = {
    **DEFAULTS,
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
    "shards-faults": replace(
        compressed(**BOTH_LINKS, num_rounds=7, faults=FAULTS), shard_bytes=2_000
    ),
    "legacy": replace(LEGACY, width=0, settings=BOTH_LINKS),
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
    *DEFAULTS,
    "low-rank",
    "waterfill",
    "budget",
    "moments-momentum",
    "moments-adamw",
    "moments-faults",
}
