"""The `Result` has the ledger's metrics of each finished round, with its evaluation."""

import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed, FedBuff
from fl_lowrank.strategies.checkpoint.files import read_checkpoint
from fl_lowrank.strategies.checkpoint.progress import TrainingProgress
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import (
    Killed,
    Overriding,
    OwnLoop,
    app_of,
    changing,
    killing,
    quadratic_app,
    train,
)


def assert_equals_ledger(strategy, num_rounds, result):
    assert list(result.train_metrics_clientapp) == list(range(1, num_rounds + 1))
    for round_, metrics in result.train_metrics_clientapp.items():
        row = strategy.ledger.round(round_)
        assert {key: metrics[key] for key in row} == row
    assert strategy.ledger.bytes_of(direction="down", purpose="evaluate") > 0


@pytest.mark.parametrize("uplink", ["auto", None])
@pytest.mark.parametrize("inner", [FedAvg, Overriding, lambda: FedBuff(2, 2)])
def test_the_result_equals_the_ledger(inner, uplink):
    strategy = Compressed(inner(), uplink=uplink, seed=0)
    app = app_of(lambda arrays, partition: {"w": arrays["w"] + partition})
    assert_equals_ledger(strategy, 3, train(strategy, app, num_rounds=3))


@pytest.mark.parametrize("num_rounds", [2, 4])
def test_a_resumed_run_counts_the_evaluation_that_it_repeats(num_rounds, tmp_path):
    grid, path = LoopbackGrid(quadratic_app(), 2), tmp_path / "run.ckpt"
    strategy = Compressed(FedAvg(), seed=0, checkpoint=path)
    with pytest.raises(Killed):
        train(strategy, grid=grid, evaluate_fn=killing(2))
    result = train(
        strategy,
        grid=grid,
        num_rounds=num_rounds,
        resume=path,
        should_stop=lambda n, so_far: assert_equals_ledger(strategy, n, so_far),
    )
    assert_equals_ledger(strategy, num_rounds, result)
    stored = read_checkpoint("Compressed", path, "book")["progress"]
    saved = TrainingProgress.from_state_dict(stored).result
    assert_equals_ledger(strategy, num_rounds, saved)


def test_a_byte_count_of_the_app_is_not_replaced():
    report = changing(lambda m: m.content["metrics"].update(bytes_down_dense=7), 0, 1)
    app = quadratic_app([CompressionMod(), report])
    result = train(Compressed(FedAvg(), seed=0), app, num_nodes=2)
    assert result.train_metrics_clientapp[2]["bytes_down_dense"] == pytest.approx(7)


def test_a_strategy_with_its_own_start_has_its_byte_counts_only_in_the_ledger():
    strategy = Compressed(OwnLoop(), seed=0)
    assert list(train(strategy).train_metrics_clientapp[2]) == ["loss"]
    assert strategy.ledger.round(2)["bytes_down_evaluate"] > 0


def test_the_metrics_that_an_earlier_release_has_stored_stay(tmp_path, monkeypatch):
    grid, path = LoopbackGrid(quadratic_app(), 2), tmp_path / "run.ckpt"
    strategy = Compressed(FedAvg(), seed=0, checkpoint=path)
    with monkeypatch.context() as earlier:
        earlier.setattr(TrainingProgress, "update_byte_counts", lambda *_: None)
        stored = train(strategy, grid=grid).train_metrics_clientapp
    result = train(strategy, grid=grid, num_rounds=3, resume=path)
    assert result.train_metrics_clientapp.pop(3)["bytes_down_evaluate"] > 0
    assert result.train_metrics_clientapp == stored
