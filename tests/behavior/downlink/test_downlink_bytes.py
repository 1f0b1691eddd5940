"""The size of the compressed downlink, and its accounting in the ledger."""

import numpy as np
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.downlink_runs import (
    UPLINK,
    RecordingGrid,
    broadcast_in,
    compress,
    run,
)
from tests.support.small_runs import (
    DIM,
    app_of,
    initial_arrays,
    local_steps,
    record_of,
    train,
)


class StartingTogether(FedAvg):
    """Sends the first model to all clients, so that they share a reference."""

    def configure_train(self, server_round, arrays, config, grid):
        self.min_train_nodes = len(grid.get_node_ids()) if server_round == 1 else 2
        return super().configure_train(server_round, arrays, config, grid)


def test_no_delta_is_sent_for_training_after_evaluation() -> None:
    _, grid = run(compress(FedAvg()), 3)
    has_delta = [bool(sent.rest or sent.links) for sent in grid.broadcasts]
    assert has_delta == ([False] * 4 + [True] * 4) * 3
    is_whole = [sent.is_uncompressed for sent in grid.broadcasts]
    assert is_whole == [True] * 4 + [False] * 20


def test_catch_up_deltas_at_most_double_the_downlink() -> None:
    """With 10% of 20 clients per round, the reference model must advance rarely."""
    inner = StartingTogether(fraction_train=0.1, fraction_evaluate=0.0)
    strategy = compress(inner, "*: uniform(bits=3, block=256)", replays=True)
    catching_up = current = 0

    def step(arrays, partition):
        """Train away from zero, around which each model would count as unrelated."""
        return {"w": (local_steps(arrays["w"] - 10, partition) + 10).astype("f4")}

    grid, broadcasts = LoopbackGrid(app_of(step), 20), []
    grid.on_request = lambda m: broadcasts.extend(filter(None, [broadcast_in(m)]))
    train(
        strategy, grid=grid, arrays=record_of(w=np.full(DIM, 10, "f4")), num_rounds=100
    )
    for sent in broadcasts:
        if sent.is_uncompressed:
            continue
        sizes = [len(k.data) for k in sent.links] + [len(sent.rest)] * bool(sent.rest)
        current += sizes[-1]
        catching_up += sum(sizes[:-1])
    assert 20 <= sum(sent.is_uncompressed for sent in broadcasts) <= 40
    assert 0.4 * current < catching_up <= current


def test_long_absent_client_receives_the_uncompressed_model() -> None:
    """The stored deltas never exceed the size of the model."""
    strategy = compress(
        StartingTogether(fraction_train=0.25, fraction_evaluate=0.0),
        "*: uniform(bits=8, block=32)",
    )
    _, grid = run(strategy, 40, 8)
    largest = max(sum(len(k.data) for k in sent.links) for sent in grid.broadcasts)
    assert grid.count_uncompressed() > 8
    assert 0 < largest <= 4 * DIM


def test_delta_larger_than_the_model_is_replaced_by_the_model() -> None:
    """While a schedule is at ``identity()``, clients receive the exact model."""
    text = "steps(identity(), at=4, then=ecsq(nmse=0.1))"
    strategy = compress(FedAvg(), text)
    _, grid = run(strategy, 6)
    plain = Compressed(FedAvg(), UPLINK, "ef(ahead=0)", seed=0)
    exact = RecordingGrid()
    train(plain, grid=exact, arrays=initial_arrays(buffers=True), num_rounds=6)
    given = [g["w"].tobytes() for g in exact.trained]
    ours = [g["w"].tobytes() for g in grid.trained]
    assert ours[:12] == given[:12]
    assert ours[12:] != given[12:]
    assert grid.count_uncompressed() == 4 * 3  # three models for each client
