"""A checkpoint without a finished round does not replace the new initial model."""

import logging

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg, FedAvgM

from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.small_runs import Killed, OwnLoop, app_of, record_of, train

STRATEGIES = {
    "FedAvg": lambda: FedAvg(fraction_evaluate=0.0),
    "FedAvgM": lambda: FedAvgM(fraction_evaluate=0.0, server_learning_rate=0.5),
    "FedBuff": lambda: FedBuff(2, 2, fraction_evaluate=0.0),
    "own loop": lambda: OwnLoop(fraction_evaluate=0.0),
}


class Crashing(LoopbackGrid):
    """Ends the server when it sends its first model."""

    def push_messages(self, messages):
        messages = list(messages)
        if any(message.content.array_records for message in messages):
            raise Killed
        return super().push_messages(messages)

    def send_and_receive(self, messages, *, timeout=None):
        messages = list(messages)
        if any(message.content.array_records for message in messages):
            raise Killed
        return super().send_and_receive(messages, timeout=timeout)


def submit(inner, path, value, grid_type=LoopbackGrid, num_rounds=2):
    """Train clients that change nothing, and resume if there is a checkpoint."""
    result = train(
        Compressed(inner, checkpoint=path, seed=0),
        grid=grid_type(app_of(lambda arrays, _: arrays), 2),
        arrays=record_of(w=np.full(30, value, np.float32)),
        num_rounds=num_rounds,
        resume=path if path.exists() else None,
    )
    return result.arrays["w"].numpy().mean()


@pytest.mark.parametrize("make", STRATEGIES.values(), ids=STRATEGIES)
def test_the_new_initial_model_is_used(make, tmp_path, caplog):
    caplog.set_level(logging.INFO, "flwr")
    path = tmp_path / "run.ckpt"
    with pytest.raises(Killed):
        submit(make(), path, 1.0, Crashing)
    assert submit(make(), path, 5.0) == pytest.approx(5.0)
    assert f"the checkpoint {path} is from round 0" in caplog.text
    assert submit(make(), path, 9.0, num_rounds=3) == pytest.approx(5.0)
    assert f"resuming from the checkpoint {path}, after round 2" in caplog.text


def test_a_custom_loop_gets_no_last_model(tmp_path):
    path = tmp_path / "run.ckpt"
    with pytest.raises(Killed):
        submit(STRATEGIES["own loop"](), path, 1.0, Crashing)
    grid = LoopbackGrid(app_of(lambda arrays, _: arrays), 2)
    assert CompressedGrid(grid, resume=path).last_model is None
