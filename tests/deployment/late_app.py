"""A Flower app that records which of its two clients have contributed to each round.

Each update is noise that the server can draw again, and so find in the model's change.
Only a compressed run imports fl-lowrank.
"""

import json
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

#: The partitions of the two clients.
FAST, SLOW = 0, 1
_NUM_MATRICES, _NUM_COLUMNS = 3, 1000
_WEIGHT_SCALE, _UPDATE_SCALE = 0.05, 0.001
#: An update's share of the mean is 0.5, less what compression leaves for later rounds.
#: An update that is not in the mean has a share of about 0.001 by chance.
_MIN_SHARE = 0.05


def _draw_update(
    num_rows: int, rank: int | None, partition: int, round_: int
) -> np.ndarray:
    """Return a client's update of all matrices; without a rank, it has full rank."""
    draw = np.random.default_rng((partition, round_)).standard_normal
    if rank is None:
        return _UPDATE_SCALE * draw((_NUM_MATRICES, num_rows, _NUM_COLUMNS), np.float32)
    left = draw((_NUM_MATRICES, num_rows, rank), np.float32)
    return _UPDATE_SCALE * left @ draw((_NUM_MATRICES, rank, _NUM_COLUMNS), np.float32)


class _History:
    """Adds a line to ``rounds.jsonl`` for the initial model, and after each round."""

    def __init__(
        self, folder: Path, draw_update: Callable[[int, int], np.ndarray]
    ) -> None:
        folder.mkdir(exist_ok=True)
        self._path = folder / "rounds.jsonl"
        self._draw_update = draw_update
        self._last_model: np.ndarray | None = None
        self.num_full_rounds = 0

    def record_round(self, round_: int, arrays: ArrayRecord) -> None:
        """Record the clients whose updates of this round have changed the model."""
        model = np.stack(arrays.to_numpy_ndarrays())
        clients = []
        if self._last_model is not None:
            change = model - self._last_model
            for partition in FAST, SLOW:
                update = self._draw_update(partition, round_)
                if np.vdot(change, update) > _MIN_SHARE * np.vdot(update, update):
                    clients.append(partition)
        self._last_model = model
        self.num_full_rounds += clients == [FAST, SLOW]
        entry = {"round": round_, "clients": clients, "time": time.monotonic()}
        with self._path.open("a", encoding="utf-8") as file:
            print(json.dumps(entry), file=file)


def build_apps(
    *,
    compressed: bool,
    num_weights: int,
    num_rounds: int,
    timeout: float,
    rank: int | None = None,
    max_full_rounds: int | None = None,
) -> tuple[ServerApp, ClientApp]:
    """Return the ServerApp and the ClientApp, with the defaults or as plain Flower.

    A compressed run can end early, once both clients have contributed to
    `max_full_rounds` rounds.
    """
    num_rows = num_weights // (_NUM_MATRICES * _NUM_COLUMNS)
    draw_update = partial(_draw_update, num_rows, rank)
    mods = []
    if compressed:
        from fl_lowrank.clients import CompressionMod

        mods.append(CompressionMod())
    server, client = ServerApp(), ClientApp(mods=mods)

    @client.train()
    def train(message: Message, context: Context) -> Message:
        model = np.stack(message.content["arrays"].to_numpy_ndarrays())
        round_ = message.content["config"]["server-round"]
        model += draw_update(context.node_config["partition-id"], round_)
        metrics = MetricRecord({"num-examples": 1})
        content = RecordDict({"arrays": ArrayRecord(list(model)), "metrics": metrics})
        return Message(content, reply_to=message)

    @server.main()
    def main(grid: Grid, context: Context) -> None:
        history = _History(Path(str(context.run_config["out"])), draw_update)
        options: dict[str, Any] = {"evaluate_fn": history.record_round}
        if max_full_rounds is not None:
            options["should_stop"] = lambda *_: (
                history.num_full_rounds == max_full_rounds
            )
        strategy: Any = FedAvg(
            fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1
        )
        if compressed:
            from fl_lowrank.strategies import Compressed

            strategy = Compressed(strategy, seed=0)
        shape = _NUM_MATRICES, num_rows, _NUM_COLUMNS
        noise = np.random.default_rng(0).standard_normal(shape, np.float32)
        initial = ArrayRecord(list(_WEIGHT_SCALE * noise))
        strategy.start(grid, initial, num_rounds, timeout=timeout, **options)

    return server, client
