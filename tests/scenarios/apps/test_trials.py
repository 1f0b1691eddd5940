"""A trial that starts from the run's first model gets no residual of an earlier one."""

import numpy as np
import pytest
from flwr.app import Message, RecordDict

from fl_lowrank.clients import CompressionMod, ContextHome, FileHome
from fl_lowrank.compat.checkpoints import upgrade_checkpoint
from fl_lowrank.feedback import named
from fl_lowrank.feedback_state.create import create_server_state
from fl_lowrank.feedback_state.server import NEW_TRIAL, ServerFeedbackState
from fl_lowrank.strategies import CompressedGrid
from fl_lowrank.tools.testing import Fault, LoopbackGrid, ScriptedFaults
from tests.support.small_runs import app_of, logged, record_of

FIRST, DIRECTION = np.random.default_rng(0).normal(size=(2, 100, 80)).astype("f4")
SECOND, THIRD = FIRST + 0.01 * DIRECTION, FIRST + 0.02 * DIRECTION
SMALL_RATE = 1e-5


class Sweep:
    """A loop over one client, which moves each model in the same direction."""

    def __init__(self, memory="auto", downlink=None):
        self.nodes = LoopbackGrid(app_of(self.step, [CompressionMod(memory=memory)]), 1)
        self.grid = CompressedGrid(
            self.nodes, uplink="topk(fraction=0.3)", downlink=downlink
        )

    def step(self, arrays, _):
        self.received = arrays["w"]
        return {"w": arrays["w"] + self.rate * DIRECTION}

    def send(self, model, rate=0.01, kind="train"):
        self.rate = rate
        content = RecordDict({"arrays": record_of(w=model)})
        return self.grid.send_and_receive(
            [Message(content, self.nodes.node_ids[0], kind)]
        )

    def delivers_residual(self, model):
        """Return whether more arrives of a small update than the client has trained."""
        (reply,) = self.send(model, SMALL_RATE)
        change = reply.content["arrays"]["w"].numpy() - model
        return np.linalg.norm(change) > 2 * SMALL_RATE * np.linalg.norm(DIRECTION)


@pytest.mark.parametrize("downlink", [None, True])
@pytest.mark.parametrize("has_files", [False, True])
@pytest.mark.quick_cases("False-None")
def test_each_trial_starts_without_a_residual_or_a_warning(
    has_files, downlink, tmp_path
):
    sweep = Sweep(FileHome(tmp_path) if has_files else ContextHome(), downlink)
    with logged() as warnings:
        for _ in range(3):
            assert not sweep.delivers_residual(FIRST)
            assert downlink or np.array_equal(sweep.received, FIRST)  # no step-ahead
            sweep.send(SECOND)
    assert not warnings


@pytest.mark.parametrize(
    "models",
    [[FIRST, FIRST], [FIRST, SECOND, THIRD, SECOND], [FIRST, SECOND, FIRST, FIRST]],
)
@pytest.mark.quick_cases("models2")
def test_other_repetitions_keep_the_residual(models):
    sweep = Sweep()
    for model in models[:-1]:
        sweep.send(model)
    assert sweep.delivers_residual(models[-1])


@pytest.mark.ci
def test_an_evaluation_of_the_first_model_keeps_the_residual():
    sweep = Sweep()
    sweep.send(FIRST)
    sweep.send(SECOND)
    sweep.send(FIRST, 0.0, "evaluate")
    assert sweep.delivers_residual(THIRD)


@pytest.mark.ci
@pytest.mark.parametrize("fault", [Fault(request=()), Fault(reply=())])
def test_a_lost_message_does_not_bring_the_residual_back(fault):
    sweep = Sweep()
    sweep.send(FIRST)
    sweep.send(SECOND)
    sweep.nodes.faults = ScriptedFaults({(sweep.nodes.exchange + 1, 0): fault})
    assert not any(reply.has_content() for reply in sweep.send(FIRST))
    assert not sweep.delivers_residual(THIRD)


@pytest.mark.ci
@pytest.mark.parametrize("feedback", ["ef", "ef21", "plain"])
def test_only_ef_starts_trials_also_after_a_resume(feedback):
    state = create_server_state(named(feedback), None, None)
    state.record_model("a", "first")
    state.record_model("a", "second")
    state = create_server_state(state.feedback, None, state.state_dict())
    state.record_model("a", "first")
    assert (state.open_request("a").applied == NEW_TRIAL) == (feedback == "ef")


@pytest.mark.ci
def test_an_older_checkpoint_has_no_first_model():
    stored = ServerFeedbackState(named("ef")).state_dict()
    del stored["trials"]
    upgraded = upgrade_checkpoint({"book": stored})["book"]
    state = ServerFeedbackState.from_state_dict(named("ef"), upgraded)
    for digest in "third", "fourth", "third":
        state.record_model("a", digest)
    assert state.open_request("a").applied == 0
