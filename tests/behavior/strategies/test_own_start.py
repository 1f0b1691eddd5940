"""A strategy's own ``start`` ignores no setting and no replaced method in silence."""

from unittest.mock import Mock

import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.errors import ProtocolError, SettingError
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import (
    NUM_NODES,
    OwnLoop,
    initial_arrays,
    quadratic_app,
    train,
)

LOOPS = [OwnLoop, lambda: FedBuff(2, 2)]


class Proxy:
    def __init__(self, grid):
        self.grid = grid

    def __getattr__(self, name):
        return getattr(self.grid, name)


class Options(dict):
    __getattr__ = dict.__getitem__


class WithoutGrid(FedAvg):
    def start(self, *arguments):
        return arguments


@pytest.mark.parametrize("make", LOOPS)
def test_personal_arrays_stay_on_the_clients_behind_a_proxy(make):
    grid, evaluate = Proxy(LoopbackGrid(quadratic_app(), 2)), Mock(return_value=None)
    strategy = Compressed(make(), personal="w")
    arrays = initial_arrays(buffers=True)
    result = train(strategy, grid=grid, arrays=arrays, evaluate_fn=evaluate)
    assert not result.arrays["w"].numpy().any()
    assert result.arrays["bn.running_mean"].numpy().all()
    assert evaluate.call_count == 3


@pytest.mark.parametrize("make", [FedAvg, OwnLoop])
def test_a_proxy_of_a_compressed_grid_is_refused(make):
    grid = Proxy(CompressedGrid(LoopbackGrid(quadratic_app(), 2)))
    with pytest.raises(SettingError, match="compressed already"):
        train(Compressed(make()), grid=grid)


def test_a_start_without_a_grid_gets_its_arguments_and_warns_once(caplog):
    strategy, arguments = Compressed(WithoutGrid()), (Options(), Mock(), LoopbackGrid)
    assert strategy.start(*arguments) == strategy.start(*arguments) == arguments
    assert caplog.text.count("found none, so nothing is compressed") == 1


def test_a_start_without_a_grid_refuses_settings_that_need_a_run():
    with pytest.raises(ProtocolError, match="cannot support personal= and resume="):
        Compressed(WithoutGrid(), personal="w").start(resume="run.ckpt")


@pytest.mark.parametrize("make", LOOPS)
def test_bypassed_methods_are_named(make, caplog):
    class Overriding(Compressed):
        def configure_train(self, *arguments):
            return []

    strategy = Overriding(make())
    strategy.aggregate_train = FedAvg().aggregate_train
    strategy.configure_evaluate = strategy.configure_evaluate  # an undone patch
    train(strategy, num_rounds=1)
    assert [x.split()[-2] for x in caplog.messages if "was replaced" in x] == [
        "strategy.inner.configure_train",
        "strategy.inner.aggregate_train",
    ]


@pytest.mark.parametrize("make", [FedAvg, OwnLoop])
def test_a_method_replaced_on_the_inner_strategy_gets_every_reply(make, caplog):
    strategy = Compressed(make())
    hook = strategy.inner.aggregate_train = Mock(wraps=strategy.inner.aggregate_train)
    train(strategy, num_rounds=1)
    assert len(hook.call_args.args[1]) == NUM_NODES
    assert "was replaced" not in caplog.text


def test_a_start_may_name_a_class_that_only_type_checkers_import() -> None:
    class Annotated(FedAvg):
        def start(self, grid: OnlyForTypeCheckers, *args, **options):  # noqa: F821
            return super().start(grid, *args, **options)

    strategy = Compressed(Annotated())
    train(strategy, num_rounds=1)
    assert strategy.ledger.bytes_of(direction="up") > 0
