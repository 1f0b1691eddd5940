"""In a fleet with steady departures, the server's arrays stop growing.

Two sites stay. In each round a third device connects, is sent a model, and leaves. The
arrays are measured from outside, so that the property covers every class of the server.
"""

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LOST, Fault, Faults, LoopbackGrid
from tests.support.held_bytes import count_held_bytes
from tests.support.small_runs import app_of, record_of

NUM_ROUNDS = 45
#: By this round, the unanswered requests have reached their limit of 8 per client.
FULL_ROUND = 30
WEIGHTS = np.random.default_rng(0).standard_normal((72, 64)).astype(np.float32)


class Departures(LoopbackGrid):
    """The third device answers its registration; its update only if ``answers``."""

    def __init__(self, *, answers: bool, has_moments: bool) -> None:
        mods = [CompressionMod(), *([add_moments] if has_moments else [])]
        super().__init__(app_of(train_locally, mods), NUM_ROUNDS + 3)
        self.answers = answers
        self.connect(1)

    def connect(self, round_: int) -> None:
        self.offline = set(self.node_ids[2:]) - {self.node_ids[round_ + 1]}

    def push_messages(self, messages):
        messages = list(messages)
        has_models = any(message.content.array_records for message in messages)
        self.faults = Silent() if has_models and not self.answers else Faults()
        return super().push_messages(messages)

    def pull_messages(self, message_ids):
        return [r for r in super().pull_messages(message_ids) if not r.has_error()]


class Silent(Faults):
    def at(self, exchange, node, attempt):
        return Fault(request=LOST) if node >= 2 else Fault()


def train_locally(arrays, client):
    return {"w": 0.95 * arrays["w"] + 0.05 * np.roll(WEIGHTS, client, axis=0)}


def add_moments(message, context, call_next):
    message.content.pop("moments", None)
    reply = call_next(message, context)
    first = reply.content["arrays"]["w"].numpy()
    moments = {"first/w": first, "second/w": first**2, "steps/w": np.float32(1.0)}
    arrays = {name: Array(np.asarray(x)) for name, x in moments.items()}
    reply.content["moments"] = ArrayRecord(arrays)
    return reply


def run_strategy(nodes: Departures, **settings) -> list[int]:
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0, **settings)
    sizes = []

    def measure(round_, arrays):
        sizes.append(count_held_bytes(strategy, excluding=nodes))
        nodes.connect(round_ + 1)

    strategy.start(nodes, record_of(w=WEIGHTS), NUM_ROUNDS, evaluate_fn=measure)
    return sizes[1:]


def run_loop(nodes: Departures, style: str, **settings) -> list[int]:
    """Run a loop that asks only for the replies to its latest requests."""
    grid, model, sizes = CompressedGrid(nodes, **settings), record_of(w=WEIGHTS), []
    if style == "asynchronous":
        grid.begin(model)
    for round_ in range(1, NUM_ROUNDS + 1):
        nodes.connect(round_)
        nodes.faults = Faults()
        config = ConfigRecord({"server-round": round_})
        content = RecordDict({"arrays": model, "config": config})
        messages = [Message(content, node, "train") for node in grid.get_node_ids()]
        parts = zip(messages) if style == "one by one" else [messages]
        ids = [id_ for part in parts for id_ in grid.push_messages(part)]
        replies = grid.pull_messages(ids)
        model = record_of(
            w=np.mean([r.content["arrays"]["w"].numpy() for r in replies], 0)
        )
        sizes.append(count_held_bytes(grid, excluding=nodes))
    return sizes


@pytest.mark.parametrize(
    ("style", "answers", "settings"),
    [
        ("strategy", False, {"moments": True}),
        ("strategy", True, {"moments": True, "replays": False}),
        ("together", False, {}),
        ("together", False, {"moments": True}),
        ("together", False, {"downlink": False}),
        ("together", True, {"moments": True}),
        ("one by one", False, {}),
        ("asynchronous", False, {"moments": True}),
    ],
    ids=str,
)
def test_the_arrays_of_the_server_stop_growing(style, answers, settings):
    nodes = Departures(answers=answers, has_moments="moments" in settings)
    if style == "strategy":
        sizes = run_strategy(nodes, **settings)
    else:
        sizes = run_loop(nodes, style, **settings)
    # Even one compressed message per departure would add more than half a model.
    assert max(sizes[FULL_ROUND:]) - max(sizes[:FULL_ROUND]) < WEIGHTS.nbytes / 2
    assert sizes[-1] >= WEIGHTS.nbytes


def test_the_measure_finds_arrays_behind_any_object():
    hidden = {"a": torch.zeros(1000), "b": [np.zeros(500), bytes(2000)]}
    assert count_held_bytes(lambda: hidden, excluding=None) == 10_000
    assert count_held_bytes(lambda: hidden, excluding=hidden["b"]) == 4000
