"""A client that trains the CNN on random data, and records its time."""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from torch import Tensor

from fl_lowrank.flower.internals import Mod
from simulations.local.training import SGD, train_locally
from simulations.models import build_model

_SHAPE, _NUM_CLASSES, _BATCH_SIZE, LR = (1, 28, 28), 10, 32, 0.01


@dataclass
class TimedApp:
    """A ClientApp, and the wall-clock seconds of each of its training requests."""

    app: ClientApp
    seconds: list[float] = field(default_factory=list)

    def __call__(self, message: Message, context: Context) -> Message:
        """Answer a message; an error ends the benchmark."""
        trains = bool(message.content.array_records)  # a registration has none
        begin = time.perf_counter()
        reply = self.app(message, context)
        if reply.has_error():
            raise RuntimeError(reply.error.reason)
        if trains:
            self.seconds.append(time.perf_counter() - begin)
        return reply


def cnn_arrays() -> ArrayRecord:
    """Return the initial model, of 1,474,550 parameters."""
    return ArrayRecord(build_model("cnn", _SHAPE, _NUM_CLASSES, 0).state_dict())


def cnn_app(mods: Sequence[Mod], num_images: int) -> TimedApp:
    """Create an app that trains the CNN for one epoch."""
    app = ClientApp(mods=list(mods))
    model = build_model("cnn", _SHAPE, _NUM_CLASSES, 0)
    x, y = noise(num_images)

    @app.train()
    def train(message: Message, context: Context) -> Message:
        del context
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        train_locally(model, SGD(model, LR), x, y, batch_size=_BATCH_SIZE, seed=0)
        content = {
            "arrays": ArrayRecord(model.state_dict()),
            "metrics": MetricRecord({"num-examples": num_images}),
        }
        return Message(RecordDict(content), reply_to=message)

    return TimedApp(app)


def noise(count: int) -> tuple[Tensor, Tensor]:
    """Generate random images and labels, which train as fast as real ones."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(count, *_SHAPE, generator=generator)
    return x, torch.randint(_NUM_CLASSES, (count,), generator=generator)
