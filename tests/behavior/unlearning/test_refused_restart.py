"""A restart that cannot take effect is refused, before any model is sent."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.errors import SettingError
from fl_lowrank.feedback_state.client import RESTARTED
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.strategies.checkpoint.files import read_checkpoint
from tests.support import legacy_runs
from tests.support.federations import Federation, read
from tests.support.small_runs import Killed, killing, record_of

WAYS = "new run from the clean model.*call restart.*older checkpoint"


class OwnStart(FedAvg):
    def start(self, grid, initial_arrays, num_rounds, evaluate_fn=None):
        return super().start(grid, initial_arrays, num_rounds, evaluate_fn=evaluate_fn)


def stop_after_two_rounds(path, inner, **settings):
    """Return an app and its wrapper, whose checkpoint lacks round 2's evaluation."""
    run, strategy = Federation(), Compressed(inner, checkpoint=path, **settings)
    with pytest.raises(Killed):
        strategy.start(run.grid, record_of(**run.initial), 9, evaluate_fn=killing(2))
    return run, strategy


def list_restarts(run):
    return run.list_rounds(lambda request: request.applied == RESTARTED)


@pytest.mark.parametrize(
    ("create", "num_rounds", "settings"),
    [
        pytest.param(FedAvg, 4, {}, id="default"),
        pytest.param(FedAvg, 2, {}, id="no round left"),
        pytest.param(FedAvg, 4, {"uplink": None}, id="uncompressed"),
        pytest.param(OwnStart, 2, {}, id="own start"),
        pytest.param(OwnStart, 0, {}, id="own start, no round left"),
        pytest.param(lambda: FedBuff(2, 2), 4, {}, id="FedBuff"),
    ],
)
def test_a_resume_does_not_replace_the_clean_model(
    create, num_rounds, settings, tmp_path
):
    path = tmp_path / "run.ckpt"
    run, _ = stop_after_two_rounds(path, create(), **settings)
    saved = path.read_bytes()
    run.grid.messages.clear()
    strategy = Compressed(create(), checkpoint=path, **settings)
    strategy.restart()
    for _ in range(2):  # a second attempt fares no better
        with pytest.raises(SettingError, match=WAYS):
            strategy.start(run.grid, record_of(**run.initial), num_rounds, resume=path)
    assert not any(message.array_bytes for message in run.grid.messages)
    assert path.read_bytes() == saved


def test_a_refusal_withdraws_what_the_last_run_has_recorded(tmp_path):
    path = tmp_path / "run.ckpt"
    run, strategy = stop_after_two_rounds(path, FedAvg())
    strategy.restart()
    assert read_checkpoint("", path, "book")["restarts"]["is_declared"]
    with pytest.raises(SettingError, match=WAYS):
        strategy.start(run.grid, record_of(**run.initial), 4, resume=path)
    assert not read_checkpoint("", path, "book")["restarts"]["is_declared"]


def test_a_legacy_resume_does_not_replace_the_clean_model(tmp_path):
    path = tmp_path / "run.ckpt"
    first = Compressed(legacy_runs.fedavg(), checkpoint=path)
    legacy_runs.train(first, legacy_runs.wrapped(), 2)
    saved, proxies = path.read_bytes(), legacy_runs.wrapped()
    strategy = Compressed(legacy_runs.fedavg(), checkpoint=path, resume=path)
    strategy.restart()
    with pytest.raises(SettingError, match=WAYS):
        legacy_runs.train(strategy, proxies, 4)
    assert not any(proxy.tensor_bytes for proxy in proxies)
    assert path.read_bytes() == saved


def test_a_strategy_may_replace_the_model_of_the_checkpoint(tmp_path):
    class Returning(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            clean = record_of(**run.initial) if server_round == 3 else arrays
            return super().configure_train(server_round, clean, config, grid)

    path = tmp_path / "run.ckpt"
    run, _ = stop_after_two_rounds(path, Returning())
    strategy = Compressed(Returning(), checkpoint=path)
    strategy.restart()
    strategy.start(run.grid, record_of(**run.initial), 3, resume=path)
    assert list_restarts(run) == [3]
    assert read_checkpoint("", path, "book")["progress"]["round"] == 3


@pytest.mark.parametrize("is_new_wrapper", [False, True])
def test_a_restart_whose_model_is_saved_raises_nothing(is_new_wrapper, tmp_path):
    class Returning(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            if server_round == 2:
                strategy.restart()
                arrays = record_of(w=2 * run.initial["w"])
            return arrays, metrics

    path, run = tmp_path / "run.ckpt", Federation()
    strategy = Compressed(Returning(), checkpoint=path)
    strategy.start(run.grid, record_of(**run.initial), 2)
    if is_new_wrapper:
        strategy = Compressed(Returning())
    result = strategy.start(run.grid, record_of(**run.initial), 3, resume=path)
    assert list_restarts(run) == [3]
    assert np.allclose(read(result.arrays)["w"], 2 * run.initial["w"], atol=0.1)


@pytest.mark.parametrize("over_grid", [False, True])
def test_fedbuff_restarts_only_between_its_runs(over_grid):
    run, inner = Federation(), FedBuff(2, 2, fraction_evaluate=0.0)
    wrapper = CompressedGrid(run.grid) if over_grid else Compressed(inner)
    strategy, grid = (inner, wrapper) if over_grid else (wrapper, run.grid)

    def restart(version, _):
        if version == 1:
            with pytest.raises(SettingError, match="end the run with should_stop"):
                wrapper.restart()

    strategy.start(grid, record_of(**run.initial), 2, evaluate_fn=restart)
    assert not list_restarts(run)
    wrapper.restart()
    strategy.start(grid, record_of(**run.initial), 1)
    assert list_restarts(run) == ([1] if over_grid else [])  # or the run is a new one
