"""Settings assigned as attributes of `Compressed`, their defaults, and name clashes."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg, FedAvgM

from fl_lowrank.defaults import DEFAULT_UPLINK, MOMENTUM_UPLINK
from fl_lowrank.errors import CompressionError
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import quadratic_app, train

TOPK = "*: topk(fraction=0.2)"


@pytest.mark.parametrize(
    "settings",
    [
        {"uplink": TOPK},
        {"uplink": None},
        {"uplink": TOPK, "feedback": "ef21"},
        {"uplink": TOPK, "downlink": "*: natural()"},
        {"uplink": TOPK, "exact": ["w"]},
        {"uplink": "*: randk(fraction=0.6)", "feedback": "plain", "seed": "7"},
    ],
)
def test_an_assignment_equals_the_argument(settings):
    assigned, given = (
        Compressed(FedAvg(), seed=0),
        Compressed(FedAvg(), **{"seed": 0} | settings),
    )
    for name, value in settings.items():
        setattr(assigned, name, value)
    found, expected = (train(s).arrays["w"].numpy() for s in (assigned, given))
    np.testing.assert_array_equal(found, expected)
    assert assigned.ledger.bytes_of() == given.ledger.bytes_of()


def test_a_checkpoint_can_be_assigned_as_a_string(tmp_path):
    strategy = Compressed(FedAvg(), seed=0)
    strategy.checkpoint = str(tmp_path / "checkpoint")
    train(strategy)
    assert strategy.checkpoint.exists()


def test_settings_can_be_copied_from_another_wrapper():
    source, target = (
        Compressed(FedAvg(), TOPK, "ef21", seed=0),
        Compressed(FedAvg(), seed=0),
    )
    for name in ("uplink", "feedback", "downlink"):
        setattr(target, name, getattr(source, name))
        assert getattr(target, name) == getattr(source, name)


@pytest.mark.parametrize(
    ("name", "value"), [("uplink", "topq()"), ("feedback", "e"), ("max_norm", 0.5)]
)
def test_an_invalid_assignment_is_rejected_and_changes_nothing(name, value):
    strategy = Compressed(FedAvg(), seed=0)
    before = getattr(strategy, name)
    with pytest.raises(CompressionError):
        setattr(strategy, name, value)
    strategy.seed = 1
    assert getattr(strategy, name) == before


def test_an_assignment_during_a_run_is_reported(caplog):
    strategy = Compressed(FedAvg(), seed=0)
    strategy.seed = 1
    assert "from the next run" not in caplog.text
    train(strategy, evaluate_fn=lambda *_: setattr(strategy, "uplink", TOPK))
    assert "uplink was set after the run had started" in caplog.text


@pytest.mark.parametrize("name", ["seed", "checkpoint", "memory", "ledger"])
def test_a_shadowed_attribute_is_reported_once_when_read(name, caplog):
    inner = FedAvg()
    setattr(inner, name, 42)
    train(strategy := Compressed(inner, seed=0))
    assert "attribute of both" not in caplog.text
    assert getattr(strategy, name) != 42 != getattr(strategy, name)
    assert caplog.text.count(f"use strategy.inner.{name}") == 1
    assert getattr(strategy.inner, name) == 42


def test_an_explicit_default_spec_string_is_not_replaced():
    inner, grid = FedAvgM(server_momentum=0.9), LoopbackGrid(quadratic_app(), 2)
    for given, used in (DEFAULT_UPLINK, DEFAULT_UPLINK), ("auto", MOMENTUM_UPLINK):
        assert str(Compressed(inner, given).uplink.codec) == used
        wrapper = CompressedGrid(grid, given, strategy=inner)
        assert str(wrapper._run.settings.uplink.codec) == used


@pytest.mark.parametrize("make", [FedAvg, lambda: FedBuff(2, 2)])
def test_a_timeout_of_two_days_is_kept(make):
    grid, lifetimes = LoopbackGrid(quadratic_app(), 2), []
    grid.on_request = lambda message: lifetimes.append(message.metadata.ttl)
    train(Compressed(make(), seed=0), grid=grid, num_rounds=1, timeout=172_800)
    assert lifetimes[-1] == pytest.approx(172_800, abs=60)


@pytest.mark.parametrize("wraps_grid", [False, True])
def test_registration_waits_no_longer_than_a_round(wraps_grid):
    timeouts = []

    class Recording(LoopbackGrid):
        def send_and_receive(self, messages, *, timeout=None):
            timeouts.append(timeout)
            return super().send_and_receive(messages)

    grid, inner = Recording(quadratic_app(), 2), FedAvg(fraction_evaluate=0.0)
    if wraps_grid:
        train(inner, grid=CompressedGrid(grid), timeout=30)
    else:
        train(Compressed(inner, seed=0), grid=grid, timeout=30)
    assert set(timeouts) == {30}


def test_a_subclass_can_override_start_around_a_custom_loop():
    class Recording(Compressed):
        def start(self, *args, **kwargs):
            self.result = super().start(*args, **kwargs)
            return self.result

    strategy = Recording(FedBuff(2, 2))
    assert train(strategy) is strategy.result
