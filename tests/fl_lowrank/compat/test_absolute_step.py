"""Trainings of the release before go on with the common step that they began with."""

from __future__ import annotations

import pytest

from fl_lowrank.compat.absolute_step import AbsoluteStep, load_step_controller
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.model.step_controller import StepController
from fl_lowrank.wire.manifest import Manifest
from fl_lowrank.wire.requests import TRAIN, Request

CODEC = ModelCodec("waterfill(ratio=0.1)")


def told(step: float) -> Request:
    return Request(TRAIN, bytes(16), 0, (0, 0), 0, 0, 1.0, 0.0, step=step)


def test_an_old_checkpoint_keeps_its_step_controller() -> None:
    steps = load_step_controller({"value": 0.5, "due": 1.0})
    assert isinstance(steps, AbsoluteStep)
    assert steps.next_request_options(CODEC) == {"step": 0.5}
    for share in (1.0, 2.0):
        steps.record_reply(told(0.5), Manifest(), share)
    # Half a message more than asked, of a budget with one message left.
    expected = 0.5 * (1.5 / 1.125) ** 0.4
    assert steps.next_request_options(CODEC)["step"] == pytest.approx(expected)
    assert load_step_controller(steps.state_dict()) == steps


def test_other_runs_use_the_current_step_controller() -> None:
    assert load_step_controller(None) == StepController()
    steps = StepController(0.7, 0.1, [(0.7, 1.0, 0.2)])
    assert load_step_controller(steps.state_dict()) == steps


def test_trainings_of_the_last_release_count_the_heads_of_messages() -> None:
    codec, steps = ModelCodec("waterfill(bytes=2000)"), StepController(0.7)
    assert not steps.counts_headers(codec)
    plain = steps.state_dict()
    del plain["is_earlier"]
    assert load_step_controller(plain).counts_headers(codec)
