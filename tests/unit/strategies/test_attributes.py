"""Patches and copies of `Compressed`, which forwards its attributes."""

import copy
import pickle
import weakref
from contextlib import contextmanager
from threading import Lock
from unittest.mock import patch

import flwr.server.strategy as legacy
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.strategies import Compressed


class Saving:
    patience = 1

    def __init__(self):
        super().__init__()
        self.patience = 2

    @property
    def limit(self):
        return self.patience

    @limit.setter
    def limit(self, value):
        self.patience = value

    def save(self):
        return "saved"


class SavingFedAvg(Saving, FedAvg):
    pass


class SavingLegacyFedAvg(Saving, legacy.FedAvg):
    pass


@pytest.fixture(params=[SavingFedAvg, SavingLegacyFedAvg])
def strategy(request):
    return Compressed(request.param())


@contextmanager
def monkeypatched(target, name, value):
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(target, name, value)
        yield


def repickle(value):
    return pickle.loads(pickle.dumps(value))


@pytest.mark.parametrize("patched", [patch.object, monkeypatched])
@pytest.mark.parametrize("name", ["fraction_evaluate", "patience", "limit", "save"])
def test_a_patch_reaches_the_inner_strategy_and_is_undone(strategy, name, patched):
    for wrapper in strategy, repickle(strategy):
        original = getattr(wrapper.inner, name)
        with patched(wrapper, name, "first"):
            with patched(wrapper, name, "second"):
                assert getattr(wrapper.inner, name) == "second"
                setattr(wrapper, name, "assigned")
            assert getattr(wrapper.inner, name) == "first"
        assert getattr(wrapper.inner, name) == original
        assert name not in vars(wrapper)


@pytest.mark.parametrize("name", ["save", "aggregate_evaluate", "summary", "new"])
def test_a_patched_method_leaves_no_attribute_behind(strategy, name):
    with patch.object(strategy, name, create=True) as method:
        assert getattr(strategy, name) is method
    assert name not in vars(strategy) | vars(strategy.inner)


def test_a_deleted_attribute_returns_to_the_inner_strategy(strategy):
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.delattr(strategy, "fraction_evaluate")
        assert not hasattr(strategy.inner, "fraction_evaluate")
    assert strategy.inner.fraction_evaluate == 1.0


@pytest.mark.parametrize("patched", [patch.object, monkeypatched])
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("uplink", None),
        ("downlink", None),
        ("feedback", "plain"),
        ("personal", "head"),
        ("node_timeout", 5.0),
        ("max_norm", 5.0),
    ],
)
def test_a_patched_setting_returns_to_its_default(strategy, name, value, patched):
    default = strategy._keywords[name]
    with patched(strategy, name, value), patched(strategy, name, value):
        assert str(getattr(strategy, name)) == str(value)
    assert strategy._keywords[name] is default


def test_defaults_read_as_plain_values(strategy):
    values = strategy.node_timeout, strategy.max_norm, strategy.preset
    assert [type(x) for x in values] == [float, float, str]


def test_a_wrapper_is_released_with_its_last_reference():
    reference = weakref.ref(Compressed(FedAvg()))
    assert reference() is None


class Locking:
    def __getstate__(self):
        return {name: x for name, x in vars(self).items() if name != "lock"}

    def __setstate__(self, state):
        vars(self).update(state, lock=Lock())


class WithMixin(Compressed, Locking):
    pass


class WithSlots(Compressed):
    __slots__ = ("best",)


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, repickle])
def test_a_copy_keeps_the_state_of_a_subclass(duplicate):
    for inner in FedAvg(), legacy.FedAvg():
        assert not duplicate(WithMixin(inner)).lock.locked()
    original = WithSlots(FedAvg(), seed=3)
    original.best = 0.5
    copied = duplicate(original)
    assert (copied.best, copied.seed) == (0.5, 3)


def test_a_new_public_attribute_goes_to_the_inner_strategy(strategy):
    strategy.save_path = "models"
    assert strategy.save_path == strategy.inner.save_path == "models"
    del strategy.save_path
    assert not hasattr(strategy.inner, "save_path")


@pytest.mark.parametrize(("wrap", "name"), [(Compressed, "_best"), (WithMixin, "best")])
def test_private_attributes_and_those_of_a_subclass_stay_on_the_wrapper(wrap, name):
    strategy = wrap(FedAvg())
    setattr(strategy, name, 0.5)
    assert getattr(strategy, name) == 0.5
    assert not hasattr(strategy.inner, name)
