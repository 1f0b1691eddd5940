"""Traffic of an app that averages one fragment of its model in each round.

As in Streaming DiLoCo, clients keep and train the whole model. In each round, they load
the fragment that the server has just averaged, and return the next one. All ratios are
against plain Flower with one fragment in each message.
"""

from collections.abc import Iterable, Mapping
from copy import deepcopy
from dataclasses import replace
from functools import partial

import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg

from . import accuracy
from .federation import Federation, Outcome, Settings
from .manual.results import SEEDS, format_table
from .tasks import fleet_tasks
from .tasks.methods import State, run_on_grid

#: The name prefixes of each fragment's arrays.
_FRAGMENTS = ("0.", "1.1."), ("1.3.",), ("1.5.",)
_TASK = replace(
    fleet_tasks.TASKS["shakespeare"], num_clients=3, clients_per_round=3, num_rounds=24
)


def _select_fragment[Value](
    model: Mapping[str, Value], round_: int
) -> dict[str, Value]:
    """Return the arrays that a round averages."""
    prefixes = _FRAGMENTS[round_ % len(_FRAGMENTS)]
    return {name: x for name, x in model.items() if name.startswith(prefixes)}


class Streaming(FedAvg):
    """Averages fragments in turn, and sends the last one or the whole model."""

    def __init__(self, *, sends_all: bool) -> None:
        super().__init__(fraction_evaluate=0.0)
        self.sends_all = sends_all
        self.model = ArrayRecord()

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Keep the whole model, and create the round's messages."""
        self.model = arrays
        if not self.sends_all:
            arrays = ArrayRecord(_select_fragment(arrays, server_round - 1))
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Replace one fragment of the model with the mean of the replies."""
        fragment, metrics = super().aggregate_train(server_round, replies)
        return ArrayRecord({**self.model, **(fragment or {})}), metrics


def run_streaming(
    federation: Federation, settings: Settings, *, sends_all: bool
) -> Outcome:
    """Train with clients that each keep their own model."""
    model = federation.model
    own_models = [deepcopy(model) for _ in federation.partitions]

    def train(client: int, round_: int, received: State) -> State:
        own = own_models[client]
        own.load_state_dict(_select_fragment(received, round_ - 1), strict=False)
        federation.train(own, client, round_)
        return _select_fragment(own.state_dict(), round_)

    def score(arrays: State) -> float:
        model.load_state_dict(arrays)
        return federation.score(model)

    strategy = Streaming(sends_all=sends_all)
    return run_on_grid(federation, strategy, model.state_dict(), train, score, settings)


def _run_seeds(settings: Settings, *, sends_all: bool) -> list[Outcome]:
    task = replace(_TASK, run=partial(run_streaming, sends_all=sends_all))
    return [accuracy.run_task(task, seed, settings) for seed in SEEDS[:3]]


def main() -> None:
    """Print the table."""
    torch.set_num_threads(1)
    plain = _run_seeds(None, sends_all=False)
    rows = []
    for label, sends_all in ("one fragment", False), ("the whole model", True):
        _, row = accuracy.summarize(plain, _run_seeds({}, sends_all=sends_all))
        rows.append((label, *row))
    headings = "The server sends", "Plain Flower", "Difference (pp)"
    print(
        format_table((*headings, "Uplink ratio", "Downlink ratio", "Total ratio"), rows)
    )


if __name__ == "__main__":
    main()
