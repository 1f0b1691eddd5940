"""No setting is ignored, on any front end, however the user gives it."""

import pickle
from itertools import product

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.defaults import PRESETS
from fl_lowrank.errors import SettingError
from fl_lowrank.strategies import Compressed
from fl_lowrank.strategies.precision.size_targets import raise_size_targets
from tests.support.front_ends import FRONT_ENDS, draw_model, run_front_end
from tests.support.small_runs import logged, train

MODEL = draw_model((72, 64), (64, 20))
TOPK = "topk(fraction=0.3)"
PRECISE = PRESETS["precise"]
WITH_FLOOR = raise_size_targets(PRECISE, sum(x.nbytes for x in MODEL))


def has_head(outcome, model):
    return np.allclose(outcome.final[1], model[1], rtol=0.0, atol=1e-6)


#: Each setting's value, and whether a run shows its effect.
EFFECTS = {
    "exact": (["1"], lambda run: np.array_equal(run.received[0][1], MODEL[1])),
    "personal": (["1"], lambda run: has_head(run, MODEL)),
    "preset": ("precise", lambda run: (*run.uplinks, run.downlink) == WITH_FLOOR),
    "uplink": (TOPK, lambda run: run.uplinks == [TOPK]),
    "downlink": (TOPK, lambda run: run.downlink == TOPK),
}


def read_back(name, **settings):
    return {name: getattr(Compressed(FedAvg(), **settings), name)}


#: The arguments of `run_front_end` that give a setting in each way.
WAYS = {
    "passed": lambda given: given,
    "read": lambda given: read_back(*given, **given),
    "beside a reused uplink": lambda given: read_back("uplink") | given,
    "assigned": lambda given: {"assigned": given},
    "assigned after reading": lambda given: {"assigned": read_back(*given, **given)},
    "assigned to a reused uplink": lambda given: (
        read_back("uplink") | {"assigned": given}
    ),
}


def list_cases():
    """Combine each way with each setting, and each of both with each front end."""
    for (i, way), (j, name) in product(enumerate(WAYS), enumerate(EFFECTS)):
        yield [*FRONT_ENDS][(i + j) % len(FRONT_ENDS)], way, name


@pytest.mark.parametrize(("front_end", "way", "name"), [*list_cases()])
def test_each_setting_has_its_effect(front_end, way, name):
    value, has_effect = EFFECTS[name]
    with logged() as lines:
        outcome = run_front_end(front_end, MODEL, **WAYS[way]({name: value}))
    is_too_late = front_end == "CompressedGrid" and way.startswith("assigned")
    assert has_effect(outcome) != is_too_late
    assert any(f"assigning {name} has no effect" in x for x in lines) == is_too_late


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_no_effect_shows_without_its_setting(front_end):
    outcome = run_front_end(front_end, MODEL)
    assert not any(has_effect(outcome) for _, has_effect in EFFECTS.values())


def test_arguments_add_to_a_reused_uplink():
    reused = read_back("uplink", exact="a", personal="b", preset="precise")
    strategy = Compressed(
        FedAvg(weighted_by_key="n"), exact="a, c", personal=["d"], **reused
    )
    uplink = strategy.uplink
    assert (uplink.exact, uplink.personal) == (("a", "c"), ("b", "d"))
    assert (str(uplink.codec), uplink.weight_key) == (PRECISE.uplink, "n")
    assert (strategy.exact, strategy.personal) == ("a, c", ["d"])
    strategy.personal, strategy.preset = [], Compressed(FedAvg()).preset
    assert strategy.uplink.personal == ("b",)
    assert str(strategy.uplink.codec) == PRESETS["default"].uplink


@pytest.mark.parametrize("written", [TOPK, f"1: {TOPK}; *: auto"])
def test_a_preset_replaces_only_auto_in_a_reused_uplink(written):
    reused = read_back("uplink", uplink=written)
    codec = Compressed(FedAvg(), preset="precise", **reused).uplink.codec
    assert str(codec) == written.replace("auto", PRECISE.uplink)


@pytest.mark.parametrize("front_end", ["Compressed", "legacy", "CompressedGrid"])
def test_personal_arrays_without_an_uplink_are_refused(front_end):
    with pytest.raises(SettingError, match="uplink=None"):
        run_front_end(front_end, MODEL, uplink=None, personal=1)


@pytest.mark.parametrize(
    ("settings", "keeps_waiting"),
    [
        ({}, True),
        (read_back("node_timeout"), False),
        ({"node_timeout": 600}, False),
        pytest.param({"node_timeout": "600"}, False, id="as text"),
        (read_back("node_timeout", node_timeout=600.0), False),
    ],
)
def test_a_timeout_that_equals_the_default_is_a_limit(settings, keeps_waiting):
    strategy = pickle.loads(pickle.dumps(Compressed(FedAvg(), **settings)))
    strategy.seed = 0
    train(strategy, num_rounds=1, num_nodes=2)
    assert strategy._current_run.outlasts_missing_nodes() == keeps_waiting
