"""The Flower app that `benchmarks.sockets` deploys, for any number of arrays."""

import json
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod, ConsensusMod
from fl_lowrank.research import topology
from fl_lowrank.research.mixing import metropolis
from fl_lowrank.strategies import Compressed, Consensus
from fl_lowrank.strategies.ledger import Ledger

server = ServerApp()
client = ClientApp(mods=[CompressionMod(), ConsensusMod()])


class _Timed:
    """A mixin that records when a strategy received its latest replies."""

    replied_at = 0.0

    def aggregate_train(self, *arguments: Any) -> Any:
        self.replied_at = time.monotonic()
        # The strategy that this class is mixed with has the method.
        return super().aggregate_train(*arguments)  # type: ignore[misc]


class _Compressed(_Timed, Compressed):
    pass


class _Consensus(_Timed, Consensus):
    pass


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Run the cases in sequence, and write each one's ledger entries to a file."""
    found = []
    cases = json.loads(Path(str(context.run_config["cases"])).read_text("utf-8"))
    for case in cases:
        strategy = _strategy(case["num_nodes"], case["settings"])
        model = model_of(case["num_arrays"], case["num_entries"])
        begin = time.monotonic()
        # Stop a longer run early, because a single-round run is sent uncompressed.
        last = case["num_rounds"]
        strategy.start(grid, model, last + 1, should_stop=partial(_is_last, last))
        found.append(
            {
                "span": (begin, strategy.replied_at),
                "ledger": _exchange_in(strategy.ledger),
                "array_bytes": sum(e.size_bytes for e in strategy.ledger.entries),
            }
        )
    Path(str(context.run_config["out"])).write_text(json.dumps(found), "utf-8")


def _is_last(last: int, round_: int, result: object) -> bool:
    del result
    return round_ == last


def _exchange_in(ledger: Ledger) -> dict[str, int]:
    """Sum the ledger's entries for the first client's last training round."""
    client = min(e.client for e in ledger.entries)
    entries = [e for e in ledger.entries if (e.client, e.purpose) == (client, "train")]
    last = [e for e in entries if e.round == entries[-1].round]
    sizes = {
        f"bytes_{direction}": sum(
            e.size_bytes for e in last if e.direction == direction
        )
        for direction in ("up", "down")
    }
    return sizes | {
        "bytes_up_socket": sum(e.socket_up for e in last),
        "bytes_down_socket": sum(e.socket_down for e in last),
    }


def _strategy(num_nodes: int, settings: Mapping[str, Any]) -> _Compressed | _Consensus:
    """Return a consensus strategy for several nodes, or FedAvg for one."""
    if num_nodes > 1:
        return _Consensus(metropolis(topology.complete(num_nodes)), **settings)
    least = dict.fromkeys(
        ("min_train_nodes", "min_evaluate_nodes", "min_available_nodes"), 1
    )
    return _Compressed(FedAvg(fraction_evaluate=0.0, **least), seed=0, **settings)


def model_of(num_arrays: int, num_entries: int) -> ArrayRecord:
    """Split a random vector into arrays of nearly equal size, with realistic names."""
    draws = np.random.default_rng(0).standard_normal(num_entries, np.float32)
    return ArrayRecord(
        {
            f"layers.{i // 6}.blocks.{i % 6}.weight": Array(part)
            for i, part in enumerate(np.array_split(draws, num_arrays))
        }
    )


@client.train()
def train(message: Message, context: Context) -> Message:
    """Add small random noise to the model, different for each client."""
    (key,) = message.content.array_records
    draws = np.random.default_rng(int(context.node_config["partition-id"]))
    arrays = {
        name: Array(x + draws.standard_normal(x.shape, x.dtype) / 100)
        for name, x in (
            (name, array.numpy())
            for name, array in message.content.array_records[key].items()
        )
    }
    metrics = MetricRecord({"num-examples": 1})
    return Message(
        RecordDict({key: ArrayRecord(arrays), "metrics": metrics}), reply_to=message
    )
