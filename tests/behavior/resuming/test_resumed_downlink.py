"""The compressed downlink across server restarts."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord
from flwr.serverapp.strategy import FedAdam, Strategy

from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.downlink_runs import (
    ALL_DELTAS,
    ALL_UNCOMPRESSED,
    RecordingGrid,
    check_references,
    compress,
    downlink_of,
    inner,
    train_rounds,
)
from tests.support.small_runs import (
    LR,
    NUM_NODES,
    Killed,
    killing,
    quadratic_app,
    train,
)


def adam() -> FedAdam:
    return FedAdam(eta=0.3, fraction_evaluate=0.0)


INNERS = {"fedavg": lambda: inner(0.5), "fedadam": adam}


@pytest.mark.parametrize("name", INNERS)
def test_resumed_run_equals_an_uninterrupted_run(name: str, tmp_path: Path) -> None:
    def make(path: Path | None) -> Compressed:
        return compress(
            INNERS[name](),
            "powersgd(rank=1)",
            checkpoint=path,
        )

    path, arrays = tmp_path / "c", matrix_arrays()
    uninterrupted = make(None)
    expected = train(uninterrupted, quadratic_app(), num_rounds=8, arrays=arrays).arrays
    grid = LoopbackGrid(quadratic_app(), NUM_NODES)
    with pytest.raises(Killed):
        train(
            make(path), grid=grid, num_rounds=8, evaluate_fn=killing(3), arrays=arrays
        )
    resumed = make(path)
    found = train(resumed, grid=grid, num_rounds=8, arrays=arrays, resume=path).arrays
    assert np.array_equal(found["w"].numpy(), expected["w"].numpy())
    for key in ("bytes_down", "bytes_up"):
        ours = [r[key] for r in resumed.ledger.rounds()]
        assert ours == [r[key] for r in uninterrupted.ledger.rounds()]
    mine, theirs = downlink_of(resumed), downlink_of(uninterrupted)
    assert mine.clients == theirs.clients
    assert mine.store.arrays.keys() == theirs.store.arrays.keys()
    assert any(r.history.state for r in mine.store.references.values())


def matrix_arrays() -> ArrayRecord:
    """Return 40 copies of the quadratic model as a matrix, for low-rank compression."""
    return ArrayRecord({"w": Array(np.zeros((40, 30), np.float32))})


def test_clients_resynchronize_after_resuming_from_an_older_checkpoint(
    tmp_path: Path,
) -> None:
    """The clients hold reference models that the restarted server does not know."""
    path = tmp_path / "c"
    grid = RecordingGrid()

    def make(strategy: Strategy) -> Compressed:
        return compress(strategy, checkpoint=path)

    train_rounds(grid, make(inner()), 3)
    shutil.copytree(tmp_path, tmp_path / "old")
    train_rounds(grid, make(inner()), 6, resume=path)
    # A different learning rate, so that the models differ from the first attempt's.
    config = ConfigRecord({"lr": 3 * LR})
    strategy = make(inner())
    rounds = train_rounds(
        grid, strategy, 8, config=config, resume=tmp_path / "old" / "c"
    )
    assert rounds == [sorted(ALL_DELTAS + ALL_UNCOMPRESSED), *[ALL_DELTAS] * 4]
    replies = {r["round"]: r["num_replies"] for r in strategy.ledger.rounds()}
    assert replies == {1: 4, 2: 4, 3: 4, 4: 4, 5: 4, 6: 4, 7: 4, 8: 4}
    check_references(grid, strategy)
