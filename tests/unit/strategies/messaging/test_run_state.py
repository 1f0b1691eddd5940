"""What the server's run state retains, and what it exposes to subclasses."""

import gc

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LOST, Fault, LoopbackGrid, ScriptedFaults
from simulations.server.array_sizes import array_sizes
from tests.support.small_runs import (
    NUM_NODES,
    app_of,
    quadratic_app,
    record_of,
    train,
)


@pytest.mark.parametrize("uplink", [None, "identity()"])
def test_models_of_older_rounds_are_not_kept_for_lost_replies(
    uplink: str | None,
) -> None:
    """One client's training and evaluation replies are always lost."""
    models: list[bytes] = []

    def record_model(server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
        if server_round:
            models.append(arrays["w"].data)
        return None

    faults = ScriptedFaults({(i, 0): Fault(reply=LOST) for i in range(2, 20)})
    grid = LoopbackGrid(quadratic_app(), NUM_NODES, faults=faults)
    strategy = Compressed(FedAvg(), uplink, seed=0)
    result = train(strategy, grid=grid, num_rounds=5, evaluate_fn=record_model)
    gc.collect()  # Flower's records form reference cycles
    held = {id(x.data) for x in gc.get_objects() if type(x) is Array}
    assert [id(data) in held for data in models] == [False] * 4 + [True]
    assert models[-1] is result.arrays["w"].data


def test_a_subclass_can_read_replies_with_statistics_of_other_frameworks() -> None:
    """The name patterns of such arrays are detected at the start of the run."""
    sizes: list[dict[str, int]] = []

    class Measuring(Compressed):
        def aggregate_train(self, server_round: int, replies: list[Message]) -> object:
            assert self.uplink is not None
            sizes.append(array_sizes(arrays, self.uplink.exact, replies))
            return super().aggregate_train(server_round, replies)

    arrays = record_of(w=np.zeros(30, np.float32), moving_mean=np.zeros(3, np.float32))
    app = app_of(lambda old, partition: {k: x + 1 for k, x in old.items()})
    train(Measuring(FedAvg(), "identity()"), app, arrays=arrays, num_rounds=1)
    (names,) = sizes[0]  # one entry for arrays that are encoded together
    assert set(names.split(", ")) == {"w", "moving_mean"}
