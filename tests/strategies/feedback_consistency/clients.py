"""Clients that run a real ClientApp and report each request and reply to the oracle."""

from __future__ import annotations

import random

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from fl_lowrank.clients import CompressionMod
from fl_lowrank.clients.storage import client_key
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.model.corrections import Correction, Corrections
from fl_lowrank.model.exact_arrays import split_lossy_and_exact
from fl_lowrank.strategies.matching import refusal_to_error
from fl_lowrank.tools.testing import EventKind, LoopbackGrid
from fl_lowrank.wire.payloads import TensorLayout
from fl_lowrank.wire.requests import HELLO, REQUEST_KEY, STYPE, Reply, Request
from tests.strategies.feedback_consistency.expected_state import ClientUpdate
from tests.strategies.feedback_consistency.oracle import Call, Oracle
from tests.strategies.feedback_consistency.verdict import flat

# Two dtypes on purpose: a float64 sum must not share storage with a float64 input.
MODEL = {
    "layer.weight": np.zeros((6, 5), np.float32),
    "layer.bias": np.zeros(7, np.float64),
    "norm.running_mean": np.zeros(4, np.float32),
    "norm.num_batches_tracked": np.zeros((), np.int64),
}
LOSSY, _ = split_lossy_and_exact(
    {k: TensorLayout(v.shape, torch.from_numpy(v).dtype) for k, v in MODEL.items()}
)
SIZE = sum(t.numel for t in LOSSY.values())
#: Part of the error with which a client rejects a compressed model.
MODEL_REFUSED = "next time"


class Clients:
    """A ClientApp with `CompressionMod`, wrapped so that the oracle sees each call.

    Parameters
    ----------
    seed : int
        Seeds the training steps and the corruption of replies.
    vary : bool
        Whether half of the nodes report a different number of examples in each round.
    damage : float
        Probability that a reply is corrupted.

    Attributes
    ----------
    trained : list of client and round
        One entry for each call of the training function, in order.
    current : ClientState, optional
        With which the client called last has begun.
    """

    def __init__(self, seed: int, *, vary: bool, damage: float) -> None:
        self.seed = seed
        self.vary = vary
        self.damage = damage
        self.rng = random.Random(f"clients {seed}")
        self.oracle: Oracle | None = None
        self.grid: LoopbackGrid | None = None
        self.trained: list[tuple[str, int]] = []
        self._last_training: tuple[np.ndarray, np.ndarray, float] | None = None
        self._app = self._make_app()

    def __call__(self, message: Message, context: Context) -> Message:
        assert self.oracle is not None
        assert self.grid is not None
        request = request_of(message)
        client = client_key(context)
        lost_memory = self.grid.events[-1].kind is EventKind.MEMORY_LOST
        self.oracle.begins(client, lost_memory=lost_memory)
        self._last_training = None
        reply = self._app(message, context)
        if request.purpose == HELLO:
            return reply
        outcome = refusal_to_error(reply)
        if outcome.has_error() and MODEL_REFUSED in outcome.error.reason:
            return reply  # rejected before the client loaded its state
        turn = None
        if not outcome.has_error() and self._last_training is not None:
            turn = self._turn(client, reply, request)
        self.oracle.handled(Call(client, request, context, outcome.has_error(), turn))
        if turn is not None and self.rng.random() < self.damage:
            damage(reply, self.rng.choice(DAMAGES), self.rng)
        return reply

    def _turn(self, client: str, reply: Message, request: Request) -> ClientUpdate:
        assert self._last_training is not None
        assert self.oracle is not None
        received, trained, num_examples = self._last_training
        ((_, array),) = reply.content["arrays"].items()
        header = Reply.unpack(array.data)
        weight = request.weight or num_examples * request.example_weight
        sent = flat(ModelCodec.decode(header.lossy, LOSSY), LOSSY)
        corrections = Corrections(header.corrections, LOSSY, {})
        is_corrected = np.concatenate(
            [corrections.get(n, Correction(t.numel)).affected for n, t in LOSSY.items()]
        )
        return ClientUpdate(
            client,
            header.request_id,
            header.update_id,
            header.base,
            header.lossy,
            num_examples,
            weight,
            received,
            (trained - received) * (weight / request.learning_rate),
            sent,
            self.oracle.move(sent),
            np.zeros(SIZE),
            np.ones(SIZE),
            np.where(is_corrected, trained, np.nan),
        )

    def _make_app(self) -> ClientApp:
        app = ClientApp(mods=[CompressionMod()])

        @app.train()
        def train(message: Message, context: Context) -> Message:
            return self._train(message, context)

        @app.evaluate()
        def evaluate(message: Message, context: Context) -> Message:
            assert REQUEST_KEY not in message.content["config"]
            metrics = MetricRecord({"num-examples": 3, "loss": 1.0})
            return Message(RecordDict({"metrics": metrics}), reply_to=message)

        return app

    def _train(self, message: Message, context: Context) -> Message:
        """Take a noisy step towards this node's target."""
        config = message.content["config"]
        assert REQUEST_KEY not in config
        node = int(context.node_config["partition-id"])
        self.trained.append((client_key(context), int(config["server-round"])))
        draw = np.random.default_rng((self.seed, node, len(self.trained)))
        before = {k: a.numpy() for k, a in message.content["arrays"].items()}
        after = {}
        for name, x in before.items():
            target = np.cos(node + np.arange(x.size)).reshape(x.shape)
            step = float(config["lr"]) * (target - x + 0.3 * draw.normal(size=x.shape))
            after[name] = (x + step).astype(x.dtype)
        num_examples = 5 + 7 * node
        if self.vary and node % 2:
            num_examples += int(draw.integers(0, 20))
        received, trained = (
            np.concatenate([x[k].astype(float).reshape(-1) for k in LOSSY])
            for x in (before, after)
        )
        self._last_training = received, trained, float(num_examples)
        content = RecordDict(
            {
                "arrays": ArrayRecord(
                    {k: Array(np.asarray(v)) for k, v in after.items()}
                ),
                "metrics": MetricRecord({"num-examples": num_examples, "loss": 0.5}),
            }
        )
        return Message(content, reply_to=message)


def request_of(message: Message) -> Request:
    """Read the request that a message carries."""
    for record in message.content.config_records.values():
        if REQUEST_KEY in record:
            return Request.unpack(record[REQUEST_KEY])
    raise AssertionError("a message without a request")


DAMAGES = ("bit", "cut", "nan", "negative", "missing", "keys", "dense")


def damage(reply: Message, what: str, rng: random.Random) -> None:
    """Corrupt a reply in one of the ways in `DAMAGES`."""
    metrics = reply.content["metrics"]
    ((key, array),) = reply.content["arrays"].items()
    data = bytearray(array.data)
    if what == "bit":
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
    elif what == "cut":
        del data[rng.randrange(len(data)) :]
    elif what == "nan":
        metrics["num-examples"] = float("nan")
    elif what == "negative":
        metrics["num-examples"] = -5
    elif what == "missing":
        del metrics["num-examples"]
    elif what == "keys":
        metrics["surprise"] = 1.0
    if what == "dense":
        dense = {k: Array(np.asarray(v)) for k, v in MODEL.items()}
        reply.content["arrays"] = ArrayRecord(dense)
    else:
        changed = Array("uint8", (len(data),), STYPE, bytes(data))
        reply.content["arrays"] = ArrayRecord({key: changed})
