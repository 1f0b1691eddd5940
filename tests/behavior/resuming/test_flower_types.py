"""A resume restores Flower's own types, and names the state that it cannot restore."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from flwr.common import Parameters
from flwr.server import strategy as legacy_strategies
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.flower.serialization import pack, unpack
from fl_lowrank.strategies import Compressed, DiLoCo
from fl_lowrank.strategies.inner.state import InnerState
from tests.support import legacy_runs as legacy
from tests.support.flower_strategies import LINEAR, OTHERS
from tests.support.small_runs import logged, train

ARRAY = Array(np.arange(6.0).reshape(2, 3))
RECORDS = {
    "arrays": ArrayRecord({"w": ARRAY}),
    "metrics": MetricRecord({"loss": 0.5, "counts": [1, 2]}),
    "config": ConfigRecord({"key": b"\0\xff", "keys": [b"", b"a"], "on": True}),
}
VALUES = [
    Parameters([b"tree", b""], "xgboost"),
    ARRAY,
    *RECORDS.values(),
    RecordDict(RECORDS),
    {"site-1", "site-2"},
]


def restore(state: InnerState, fresh: Any) -> list[str]:
    """Load the state of one strategy into another, and return the warnings."""
    with logged() as lines:
        InnerState(fresh).load_state_dict(unpack(b"".join(pack(state.state_dict()))))
    return lines


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_value_is_restored_also_inside_containers(value: Any) -> None:
    used, fresh = (SimpleNamespace(best=None, history=[]) for _ in range(2))
    state = InnerState(used)
    used.best = value
    used.history.append((0.5, {3: [value]}))
    assert restore(state, fresh) == []
    assert type(fresh.best) is type(value)
    assert fresh == used


def test_state_that_is_not_saved_is_named() -> None:
    def make() -> SimpleNamespace:
        settings = {"folder": Path("runs"), "score": max, "rules": {"a": min}}
        return SimpleNamespace(draws=np.random.default_rng(0), pick=min, **settings)

    used = make()
    state = InnerState(used)
    used.pick, used.later = max, [object()]
    (line,) = restore(state, make())
    names = "SimpleNamespace.draws, SimpleNamespace.later, SimpleNamespace.pick"
    assert f"does not hold {names}, so" in line


def test_what_an_earlier_release_left_out_is_named() -> None:
    fresh = SimpleNamespace(score=0.0, shape=(1, 1), best=VALUES[0])
    with logged() as lines:
        saved = {"score": 0.9, "shape": [2, 3]}
        InnerState(fresh).load_state_dict([["SimpleNamespace", saved]])
    assert (fresh.score, fresh.shape) == (0.9, (2, 3))
    assert len(lines) == 1
    assert "does not hold SimpleNamespace.best, so" in lines[0]


@pytest.mark.parametrize("name", ["DiLoCo", *LINEAR, *OTHERS])
def test_built_in_strategy_loses_nothing(name: str) -> None:
    make = (LINEAR | OTHERS | {"DiLoCo": DiLoCo})[name]
    used = make()
    state = InnerState(used)
    train(used, num_rounds=1)
    assert restore(state, make()) == []


def test_records_survive_a_resume(tmp_path: Path) -> None:
    class Remembering(FedAvg):
        def __init__(self) -> None:
            super().__init__()
            self.rounds = RecordDict()

        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            self.rounds[str(server_round)] = arrays
            return arrays, metrics

    first, resumed, path = Remembering(), Remembering(), tmp_path / "run.ckpt"
    train(Compressed(first, checkpoint=path, seed=0), num_rounds=1)
    train(Compressed(resumed, seed=0), num_rounds=2, resume=path)
    assert list(resumed.rounds) == ["1", "2"]
    assert resumed.rounds["1"] == first.rounds["1"]


def test_parameters_survive_a_legacy_resume(tmp_path: Path) -> None:
    class Remembering(legacy_strategies.FedAvg):
        def __init__(self) -> None:
            super().__init__(**legacy.options())
            self.models = []

        def initialize_parameters(self, client_manager):
            return self.initial_parameters

        def aggregate_fit(self, *args):
            model, metrics = super().aggregate_fit(*args)
            self.models.append(model)
            return model, metrics

    first, resumed, path = Remembering(), Remembering(), tmp_path / "run.ckpt"
    legacy.train(Compressed(first, checkpoint=path, seed=0), legacy.wrapped(), 1)
    with logged() as lines:
        legacy.train(Compressed(resumed, resume=path, seed=0), legacy.wrapped(), 2)
    assert len(resumed.models) == 2
    assert resumed.models[0] == first.models[0]
    assert resumed.initial_parameters == first.initial_parameters
    assert not [line for line in lines if "does not hold" in line]
