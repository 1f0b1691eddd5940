"""The ClientApp: local training and evaluation on the client's data partition.

`CompressionMod` does all of the compression. The app only supplies the gradient
function that importance-weighted compressors need.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Mapping
from typing import cast

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from torch import Tensor, nn

from fl_lowrank.clients import CompressionMod, ConsensusMod, load_moments, moments_of

from . import require_packages
from .client_failures import label_exceptions, label_exceptions_mod
from .config import Settings
from .connecting import PartitionInfo, report_partition
from .data import Partitioning, load_dataset, partition_dataset
from .decentralised import client
from .decentralised.arguments import parse_run_arguments
from .device_reports import DEVICE_KEY, report_device
from .models import build_model
from .training import (
    OPTIMIZERS,
    channels_last,
    evaluate,
    loss_gradient,
    select_device,
    train_locally,
)

# Fraction of a client's samples that is held out for evaluation.
_HELD_OUT = 0.1
# Number of samples per gradient for importance weights. It is small, because each
# search for weights evaluates several gradients.
_GRADIENT_SAMPLES = 256


@label_exceptions()
def local_gradient(
    parameters: dict[str, Tensor], msg: Message, context: Context
) -> dict[str, Tensor]:
    """Return the gradient of the client's loss, for importance-weighted compressors.

    The gradient is computed on up to 256 samples, which are redrawn in each round.
    """
    settings = Settings.from_run_config(context.run_config)
    partition = PartitionInfo.of(context).partition
    server_round = cast(int, msg.content.config_records["config"]["server-round"])
    x, y = _samples(settings, context, held_out=False)
    seed = _seed(settings.seed, partition, server_round)
    generator = torch.Generator().manual_seed(seed)
    drawn = torch.randperm(len(y), generator=generator)[:_GRADIENT_SAMPLES]
    drawn = drawn.to(y.device)
    model = _model(settings, parameters)
    return loss_gradient(model, x[drawn], y[drawn], settings.batch_size, seed)


def initial_arrays(context: Context) -> ArrayRecord:
    """Build the initial model from the seed; return no arrays if it is to be sent."""
    settings = Settings.from_run_config(context.run_config)
    if settings.initial_model == "sent":
        return ArrayRecord()
    return ArrayRecord(_initial_model(settings).state_dict())


require_packages()

# `Compressed` needs the first mod, decentralised strategies need the second.
app = ClientApp(
    mods=[
        CompressionMod(gradient=local_gradient, initial_arrays=initial_arrays),
        ConsensusMod(),
        label_exceptions_mod,
    ]
)
app.query()(report_partition)


@app.train()
def train(msg: Message, context: Context) -> Message:
    """Train the received model on the client's samples.

    The message's config must have `lr` and `server-round`. The reply holds the model,
    the number of samples, the mean loss and the training time in seconds.
    """
    start = time.perf_counter()
    settings = Settings.from_run_config(context.run_config)
    if settings.decentralised:
        return client.train(
            msg, context, parse_run_arguments(settings.decentralised, settings.out)
        )
    partition = PartitionInfo.of(context).partition
    config = msg.content.config_records["config"]
    x, y = _samples(settings, context, held_out=False)
    model = _received_model(settings, msg)
    new_optimizer = OPTIMIZERS[settings.optimizer]
    optimizer = new_optimizer(model, cast(float, config["lr"]), settings.momentum)
    content = RecordDict()
    if isinstance(optimizer, torch.optim.Optimizer):
        x = channels_last(model, x)  # first, so that the moments get that format too
        load_moments(optimizer, model, msg.content)
    loss = train_locally(
        model,
        optimizer,
        x,
        y,
        epochs=settings.local_epochs,
        steps=settings.local_steps,
        batch_size=settings.batch_size,
        seed=_seed(settings.seed, partition, cast(int, config["server-round"])),
        precision=settings.precision,
    )
    content["arrays"] = ArrayRecord(model.state_dict())
    content[DEVICE_KEY] = report_device(next(model.parameters()))
    if settings.moments != "reset" and isinstance(optimizer, torch.optim.Optimizer):
        content["moments"] = moments_of(optimizer, model)
    content["metrics"] = MetricRecord(
        {
            "num-examples": len(y),
            "train_loss": loss,
            "seconds": time.perf_counter() - start,
        }
    )
    return Message(content, reply_to=msg)


@app.evaluate()
def evaluate_locally(msg: Message, context: Context) -> Message:
    """Evaluate the received model on the client's held-out samples."""
    settings = Settings.from_run_config(context.run_config)
    if settings.decentralised:
        return client.evaluate_agent(
            msg, context, parse_run_arguments(settings.decentralised, settings.out)
        )
    x, y = _samples(settings, context, held_out=True)
    loss, accuracy = evaluate(_received_model(settings, msg), x, y)
    metrics = MetricRecord(
        {"num-examples": len(y), "eval_loss": loss, "eval_accuracy": accuracy}
    )
    return Message(RecordDict({"metrics": metrics}), reply_to=msg)


def _samples(
    settings: Settings, context: Context, *, held_out: bool
) -> tuple[Tensor, Tensor]:
    held, used = _partition(settings.partitioning, PartitionInfo.of(context))
    indices = held if held_out else used
    data = load_dataset(settings.dataset, settings.train_samples)
    # Copy the samples for each message, so that RAM and GPU hold copies only for the
    # clients that are training.
    device = select_device(settings.device)
    return data.train_x[indices].to(device), data.train_y[indices].to(device)


@functools.cache
def _partition(how: Partitioning, place: PartitionInfo) -> tuple[Tensor, Tensor]:
    """Return the indices of a client's held-out samples and training samples."""
    parts = partition_dataset(how, place.num_partitions)
    indices = torch.from_numpy(parts[place.partition])
    held, used = indices.tensor_split([max(1, int(len(indices) * _HELD_OUT))])
    return held, used


def _received_model(settings: Settings, msg: Message) -> nn.Module:
    return _model(settings, msg.content.array_records["arrays"].to_torch_state_dict())


def _initial_model(settings: Settings) -> nn.Module:
    data = load_dataset(settings.dataset, settings.train_samples)
    return build_model(
        settings.model, data.sample_shape, data.num_classes, settings.seed
    )


def _model(settings: Settings, state: Mapping[str, Tensor]) -> nn.Module:
    model = _initial_model(settings)
    model.load_state_dict(state)
    return model.to(select_device(settings.device))


def _seed(seed: int, partition: int, server_round: int) -> int:
    """Derive a seed per client and round, so that any engine gives the same run."""
    state = np.random.SeedSequence((seed, partition, server_round))
    return int(state.generate_state(1, np.uint64)[0] >> np.uint64(1))
