"""The Flower app of `benchmarks.replies`: one client answers many small requests."""

import json
import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

from fl_lowrank.clients import CompressionMod
from fl_lowrank.flower.coalescing import coalesce

client = ClientApp(mods=[CompressionMod()])
server = ServerApp()


@client.query()
def reply_with_noise(message: Message, context: Context) -> Message:
    """Return new bytes each time, since the SuperLink stores equal ones only once."""
    size = int(context.run_config["bytes"])
    noise = np.random.default_rng().integers(0, 256, size, np.uint8)
    return Message(RecordDict({"arrays": ArrayRecord([noise])}), reply_to=message)


@server.main()
def collect_replies(grid: Grid, context: Context) -> None:
    """Ask for the replies, and write when the first request and the last reply came."""
    (node,) = grid.get_node_ids()
    count = int(context.run_config["replies"])
    # A coalesced request gets a coalesced reply, as a request to train does.
    requests = [Message(coalesce(RecordDict()), node, "query") for _ in range(count)]
    begin = time.monotonic()
    replies = list(grid.send_and_receive(requests))
    if (found := sum(reply.has_content() for reply in replies)) != count:
        raise RuntimeError(f"expected {count} replies, found {found}; read the logs")
    span = json.dumps([begin, time.monotonic()])
    Path(str(context.run_config["out"])).write_text(span, "utf-8")
