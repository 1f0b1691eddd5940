"""The client side of decentralised training through Flower."""

import functools
from typing import cast

from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    MetricRecord,
    RecordDict,
)
from torch import from_numpy

from fl_lowrank.research.consensus import FIRST_STEP_KEY, STEPS_KEY

from .building import ClientSamples, build_clients
from .client_models import ClientModels
from .settings import DecentralisedSettings

_VELOCITY = "velocity"


def train(msg: Message, context: Context, settings: DecentralisedSettings) -> Message:
    """Run the requested local steps; the momentum buffer is kept in the context."""
    config = msg.content.config_records["config"]
    first, count = _number(config, FIRST_STEP_KEY), _number(config, STEPS_KEY)
    samples, client = _samples(settings), int(context.node_config["partition-id"])
    models = _received(samples, settings, msg)
    if models.velocities is not None and _VELOCITY in context.state.array_records:
        kept = context.state.array_records[_VELOCITY][_VELOCITY].numpy()
        models.velocities[0] = from_numpy(kept).to(models.velocities)
    losses = []
    for number in range(first, first + count):
        lr = samples.lr(number * samples.periods[client])
        losses.append(models.train([(0, *samples.batch(client, number))], lr))
    if models.velocities is not None:
        velocity = Array(models.velocities[0].cpu().numpy())
        context.state[_VELOCITY] = ArrayRecord({_VELOCITY: velocity})
    model = models.load(models.parameters[0], models.statistics[0])
    num_examples = len(samples.shares[client])
    metrics = MetricRecord(
        {"num-examples": num_examples, "train_loss": sum(losses) / count}
    )
    arrays = ArrayRecord(model.state_dict())
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)


def evaluate_agent(
    msg: Message, context: Context, settings: DecentralisedSettings
) -> Message:
    """Evaluate the client's model on the test set."""
    samples, client = _samples(settings), int(context.node_config["partition-id"])
    models = _received(samples, settings, msg)
    loss, accuracy = samples.evaluate(
        models, models.parameters[0], models.statistics[0], samples.shares[client]
    )
    metrics = MetricRecord({"loss": loss, "accuracy": accuracy})
    return Message(RecordDict({"metrics": metrics}), reply_to=msg)


# Clients in one process share the data set.
@functools.cache
def _samples(settings: DecentralisedSettings) -> ClientSamples:
    return ClientSamples(settings)


def _received(
    samples: ClientSamples, settings: DecentralisedSettings, msg: Message
) -> ClientModels:
    """Load the model of a message, as `ClientModels` with a single client."""
    models = build_clients(settings, 1, samples.data)
    arrays = msg.content.array_records["arrays"]
    models.model.load_state_dict(arrays.to_torch_state_dict())
    models.parameters[0], models.statistics[0] = models.flat_state()
    return models


def _number(config: ConfigRecord, key: str) -> int:
    return cast(int, config[key])
