"""Clients warn if the server sends uncompressed models that it could compress."""

from collections.abc import Callable

import numpy as np
import pytest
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

from fl_lowrank.clients import CompressionMod, run_log
from fl_lowrank.strategies import Compressed, CompressedGrid
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import partition_of, record_of

Records = dict[str, ArrayRecord | ConfigRecord]
WARNING = "the server does not request compression"


def echo(message: Message, context: Context) -> Message:
    """Reply with the received records and a number of examples."""
    records = {k: r for k, r in message.content.items() if k != "config"}
    metrics = MetricRecord({"num-examples": 1 + partition_of(context)})
    return Message(RecordDict({**records, "metrics": metrics}), reply_to=message)


def run_rounds(grid: Grid, records: Records, per_node: int = 1) -> None:
    """Send each node ``per_node`` messages in each of two rounds."""
    for _ in range(2):
        nodes = list(grid.get_node_ids()) * per_node
        messages = [Message(RecordDict(dict(records)), node, "train") for node in nodes]
        replies = list(grid.send_and_receive(messages))
        assert not any(reply.has_error() for reply in replies)
        assert len(replies) == len(messages)


def plain_loop(grid: Grid) -> None:
    run_rounds(grid, {"arrays": record_of(w=np.ones(9, np.float32))})


def model_in_config(grid: Grid) -> None:
    run_rounds(CompressedGrid(grid), {"model": ConfigRecord({"trees": b"{}"})})


def serialized_trees(grid: Grid) -> None:
    run_rounds(grid, {"arrays": record_of(trees=np.frombuffer(b"{}", np.uint8))})


def two_messages_per_node(grid: Grid) -> None:
    records: Records = {"arrays": record_of(w=np.ones(9, np.float32))}
    run_rounds(CompressedGrid(grid), records, per_node=2)


def compressed_strategy(grid: Grid) -> None:
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    strategy.start(grid, record_of(w=np.ones(9, np.float32)), num_rounds=1)


@pytest.mark.parametrize(
    ("serve", "count"),
    [
        (plain_loop, 1),
        (model_in_config, 0),
        (serialized_trees, 0),
        (two_messages_per_node, 0),
        (compressed_strategy, 0),
    ],
)
def test_warning_is_logged_only_if_compression_would_help(
    serve: Callable[[Grid], None],
    count: int,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    app = ClientApp(mods=[CompressionMod()])
    app.train()(echo)
    monkeypatch.setattr(run_log, "_logged", {})  # as in a new process
    serve(LoopbackGrid(app, 2))
    assert sum(WARNING in record.getMessage() for record in caplog.records) == count
