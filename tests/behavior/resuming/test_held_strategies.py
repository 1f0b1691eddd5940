"""A checkpoint holds the attributes of the strategies that a strategy holds."""

import tracemalloc

import flwr.server.strategy as legacy
import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg, FedAvgM

from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.inner.state import InnerState
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support import legacy_runs
from tests.support.holders import WAYS, hold
from tests.support.small_runs import logged, quadratic_app, record_of, train


def create_momentum():
    return FedAvgM(server_momentum=0.9, fraction_evaluate=0.0)


@pytest.mark.parametrize("way", list(WAYS)[1:])
def test_a_resume_keeps_the_momentum_of_a_held_strategy(way, tmp_path):
    path, grid = tmp_path / "run", LoopbackGrid(quadratic_app(), 2)
    expected = train(create_momentum(), quadratic_app([]), num_nodes=2, num_rounds=3)
    with logged() as lines:
        for num_rounds, resume in (2, None), (3, path):
            inner = hold(create_momentum(), way)
            strategy = Compressed(inner, "identity()", checkpoint=path, resume=resume)
            found = train(strategy, grid=grid, num_rounds=num_rounds)
    assert not [line for line in lines if "checkpoint" in line]
    assert found.arrays["w"].numpy() == pytest.approx(expected.arrays["w"].numpy())


def test_a_legacy_resume_keeps_the_momentum_of_a_held_strategy(tmp_path):
    def create():
        return legacy.FedAvgM(server_momentum=0.9, **legacy_runs.options())

    path, clients = tmp_path / "run", legacy_runs.wrapped()
    expected, _ = legacy_runs.train(create(), legacy_runs.plain(), 3)
    for num_rounds, resume in (2, None), (3, path):
        inner = hold(create())
        strategy = Compressed(inner, "identity()", checkpoint=path, resume=resume)
        found, _ = legacy_runs.train(strategy, clients, num_rounds)
    assert legacy_runs.distance(found, expected) < 1e-5


def create_holder(**attributes):
    holder = FedAvg()
    vars(holder).update(attributes)
    return holder


def test_a_path_that_either_side_lacks_only_warns():
    saving = create_holder(kept=FedAvg(), removed=[FedAvg()])
    state = InnerState(saving)
    saving.kept.count = 7
    resuming = create_holder(kept=FedAvgM(), added={"a": FedAvg()})
    with logged() as lines:
        InnerState(resuming).load_state_dict(state.state_dict())
    assert resuming.kept.count == 7
    assert len(lines) == 2
    assert "does not hold FedAvg.added['a']," in lines[0]
    assert "holds the state of FedAvg.removed[0], but" in lines[1]


def test_a_switch_between_held_strategies_warns_and_mixes_no_states():
    def create():
        parts = [FedAvg(), FedAvg()]
        return create_holder(active=parts[0], parts=parts)

    saving, resuming = create(), create()
    state = InnerState(saving)
    saving.parts[0].count, saving.parts[1].count = 1, 2
    saving.active = saving.parts[1]
    with logged() as lines:
        InnerState(resuming).load_state_dict(state.state_dict())
    assert [part.count for part in resuming.parts] == [1, 2]
    (warning,) = lines
    assert "does not hold FedAvg.active," in warning


@pytest.mark.parametrize("is_record", [False, True])
def test_a_copy_of_the_state_needs_little_more_ram_than_its_size(is_record):
    arrays = {str(i): np.ones(50_000, "f4") for i in range(20)}
    holder = create_holder(arrays=record_of(**arrays) if is_record else arrays)
    state = InnerState(holder)
    tracemalloc.start()
    state.record_configuring()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 1.3 * 4e6
    holder.arrays.clear()
    ((_, saved),) = state.state_dict()
    assert len(saved["arrays"]) == 20
