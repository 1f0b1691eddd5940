"""The log blames a low ratio on a cause only if that cause accounts for the bytes."""

import gc
import logging
import pickle
import re

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.strategies import Compressed
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.front_ends import draw_model, take_step
from tests.support.small_runs import app_of, changing, record_of

FLOOR = "size floor protects its accuracy: on the "
SMALL_MODEL = "the model is small and in float64"


def take_steps(arrays, partition):
    floats = {name: x for name, x in arrays.items() if x.dtype.kind == "f"}
    return arrays | dict(zip(floats, take_step(floats.values()), strict=True))


class Stepping(FedAvg):
    """Takes a step of its own, so that the replies may have any form."""

    def configure_train(self, server_round, arrays, config, grid):
        self.model = {name: array.numpy() for name, array in arrays.items()}
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        return record_of(**take_steps(self.model, 0)), None


@pytest.fixture
def read_log(caplog):
    """Return a function that trains a model for three rounds, and returns the log."""
    gc.collect()  # earlier runs log their summaries when they are released
    caplog.clear()
    caplog.set_level(logging.INFO, "flwr")

    def train(model, step=take_steps, mods=(), **settings):
        grid = LoopbackGrid(app_of(step, [CompressionMod(), *mods]), 2)
        strategy = Compressed(Stepping(fraction_evaluate=0.0), seed=0, **settings)
        strategy.start(grid, ArrayRecord(model), 3)
        assert strategy.ledger.has_usable_reply()
        return caplog.text

    return train


def return_pickles(arrays, partition):
    return {n: np.frombuffer(pickle.dumps(x), np.uint8) for n, x in arrays.items()}


def add_metric(reply):
    reply.content["metrics"]["history"] = [0.5] * 2000


def test_the_floor_is_named_where_it_sets_the_size(read_log):
    assert f"{FLOOR}uplink," in read_log(draw_model((30, 30)), downlink=None)


@pytest.mark.parametrize(
    ("shapes", "options"),
    [
        pytest.param([(200, 200)], {"step": return_pickles}, id="pickles"),
        pytest.param([(200, 200), (50, 50)], {"exact": ["0"]}, id="exact"),
        # The target is over half of a message, but the floor sets few of its bytes.
        pytest.param(
            [(40, 30), (60, 30)], {"exact": ["0"]}, id="exact in a tiny model"
        ),
        pytest.param([(30, 30)], {"mods": [changing(add_metric, 0, 1)]}, id="metrics"),
    ],
)
def test_the_floor_is_not_blamed_for_other_bytes(shapes, options, read_log):
    text = read_log(draw_model(*shapes), downlink=None, **options)
    assert "uplink's compression ratio is only" in text
    assert FLOOR not in text


def test_a_small_float64_part_is_not_blamed_for_large_integer_arrays(read_log):
    integers = np.random.default_rng(0).integers(2**62, size=5000)
    text = read_log([*draw_model((30, 30), dtype="float64"), integers])
    assert SMALL_MODEL not in text
    assert re.search(r"downlink +'1' +240 kB", text)


def test_a_small_float64_model_does_not_hide_large_replies(read_log):
    def add_array(arrays, partition):
        return arrays | {"features": draw_model((100, 100))[0]}

    text = read_log(draw_model((30, 30), dtype="float64"), add_array)
    assert "new: 'features' was not sent to the client" in text
    assert "downlink's compression ratio" not in text
