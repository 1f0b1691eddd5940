"""A fleet whose clients can restart, leave and lose their state."""

from collections import Counter

import numpy as np
from flwr.app import ConfigRecord, Message, RecordDict

from fl_lowrank.clients import CompressionMod
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs as legacy
from tests.support.downlink_runs import broadcast_in
from tests.support.small_runs import (
    app_of,
    partition_of,
    record_of,
)

WEIGHTS = legacy.initial_model()[0]


class Fleet(LoopbackGrid):
    """Counts the calls of the app, and records the broadcasts to client 0."""

    def __init__(self, num_nodes=3, outer_mods=()):
        self.calls = Counter()
        self.broadcasts = []
        self.diverges = False
        mods = [self.record, *outer_mods, CompressionMod()]
        super().__init__(app_of(self.step, mods), num_nodes)

    def step(self, arrays, client):
        self.calls[client] += 1
        change = 0.05 * (legacy.target_of(client)[0] - arrays["w"])
        return {"w": arrays["w"] + (np.nan * change if self.diverges else change)}

    def record(self, message, context, call_next):
        if partition_of(context) == 0 and (sent := broadcast_in(message)):
            self.broadcasts.append(sent)
        return call_next(message, context)


def create_messages(nodes, round_):
    arrays = record_of(w=WEIGHTS + 0.01 * round_ * WEIGHTS[::-1])
    config = ConfigRecord({"server-round": round_})
    content = RecordDict({"arrays": arrays, "config": config})
    return [Message(content, node, "train") for node in nodes]


def forget_state(message, context, call_next):
    if partition_of(context) == 0:
        context.state = RecordDict()
    return call_next(message, context)
