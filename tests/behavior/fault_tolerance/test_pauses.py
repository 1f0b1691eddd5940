"""Once compression has worked, a fallback is a pause that doubles with failed tries."""

import logging
from itertools import count

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.errors import ProtocolError
from fl_lowrank.strategies import Compressed, settings
from fl_lowrank.strategies.messaging.recovery_states import Fallback
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.random_arrays import noise
from tests.support.small_runs import (
    app_of,
    logged,
    quadratic_app,
    record_of,
    run_state_of,
    train,
)

SHAPE = 20, 20
CODEC = "*: topk(k=30)"


def trace_stages(failing_rounds, *lengths, path=None, is_harmed=False):
    """Return each round's fallback; the run resumes after each length.

    If the model is harmed, a probe succeeds even in the failing rounds.
    """
    stages = []

    def step(arrays, partition):
        recovery = run_state_of(strategy).recovery
        if partition == 0:
            stages.append(recovery.fallback)
        passes = is_harmed and recovery.probed == f"partition-{partition}"
        if next(calls) // 2 + 1 in failing_rounds and not passes:
            raise MemoryError("the device is full")
        return {"w": arrays["w"] + noise(len(stages), SHAPE)}

    calls = count()
    grid = LoopbackGrid(app_of(step), 2)
    for num_rounds in lengths:
        inner = FedAvg(fraction_evaluate=0.0)
        strategy = Compressed(inner, CODEC, seed=0, checkpoint=path)
        arrays = record_of(w=np.zeros(SHAPE, np.float32))
        resume = path if stages else None
        train(strategy, grid=grid, arrays=arrays, num_rounds=num_rounds, resume=resume)
    return stages


@pytest.mark.parametrize(("num_rounds", "tries"), [(13, False), (14, True)])
def test_compression_gets_no_try_in_the_last_rounds_after_a_rollback(num_rounds, tries):
    stages = trace_stages({4, 5, 6, 7}, num_rounds, is_harmed=True)
    assert stages[7] is Fallback.UNCOMPRESSED
    assert set(stages[8:]) == {Fallback.NONE if tries else Fallback.UNCOMPRESSED}


def test_a_resumed_run_continues_its_pause(tmp_path):
    found = trace_stages({4, 6, 9}, 7, 11, 14, path=tmp_path / "run.ckpt")
    assert found == trace_stages({4, 6, 9}, 14)


def test_the_warning_names_the_length_of_the_pause():
    with logged() as lines:
        trace_stages({4, 6}, 7)
    first, second = [line for line in lines if "failed on a model" in line]
    assert "for one round" in first
    assert "for 2 rounds" in second


def is_orthogonal(q):
    return np.abs(q @ q.T - np.eye(len(q))).max() < 1e-3


@pytest.mark.parametrize("downlink", [None, "topk(fraction=0.05)"])
@pytest.mark.parametrize("num_rounds", [3, 8, 20])
def test_an_app_that_tolerates_no_error_ends_with_a_valid_model(
    num_rounds, downlink, caplog
):
    """Compression works for the tiny steps of three rounds, and harms the fourth.

    The server cannot know that before round 5, and rolls back in round 8.
    """
    caplog.set_level(logging.ERROR)
    calls = count()

    def rotate(arrays, partition):
        angle = 1e-6 if next(calls) // 2 < 3 else 0.2
        if not is_orthogonal(arrays["q"]):
            raise ValueError("not orthogonal")
        skew, eye = noise(7, SHAPE, angle) - noise(7, SHAPE, angle).T, np.eye(20)
        return {"q": np.float32(np.linalg.solve(eye + skew, eye - skew) @ arrays["q"])}

    inner = FedAvg(fraction_evaluate=0.0)
    result = train(
        Compressed(inner, CODEC, downlink=downlink, seed=0),
        app_of(rotate),
        num_nodes=2,
        arrays=record_of(q=np.eye(20, dtype=np.float32)),
        num_rounds=num_rounds,
    )
    assert is_orthogonal(result.arrays["q"].numpy())


SHORT_DEFAULT = type(settings.DEFAULT_NODE_TIMEOUT)(1e-3)


def disconnect(after_round, node_timeout, monkeypatch):
    """Return the warnings of a run whose nodes return after two of them."""

    class Returning(LoopbackGrid):
        def get_node_ids(self):
            if self.offline and sum("keeps waiting" in line for line in lines) >= 2:
                self.offline.clear()
            return super().get_node_ids()

    def evaluate(round_, arrays):
        if round_ == after_round:
            grid.offline.update(grid.node_ids)
            state = run_state_of(strategy)
            vars(state.settings)["node_timeout"] = node_timeout

    grid = Returning(quadratic_app(), 2)
    strategy = Compressed(FedAvg(fraction_evaluate=0.0), seed=0)
    monkeypatch.setattr("time.sleep", lambda seconds: None)
    with logged() as lines:
        train(strategy, grid=grid, num_rounds=2, evaluate_fn=evaluate)
    assert strategy.ledger.round(2)["num_replies"] == 2
    return lines


def test_a_run_that_has_worked_waits_for_its_nodes(monkeypatch):
    lines = disconnect(1, SHORT_DEFAULT, monkeypatch)
    assert "for enough nodes to connect, found 0" in lines[0]


@pytest.mark.parametrize(
    ("after_round", "node_timeout"), [(0, SHORT_DEFAULT), (1, 1e-3)]
)
def test_the_wait_ends_before_the_first_reply_or_with_a_chosen_timeout(
    after_round, node_timeout, monkeypatch
):
    with pytest.raises(ProtocolError, match="for enough nodes to connect, found 0"):
        disconnect(after_round, node_timeout, monkeypatch)
