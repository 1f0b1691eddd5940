"""How precisely a client receives a model."""

import math

import pytest
import torch

from fl_lowrank.defaults import DEFAULT_DOWNLINK
from fl_lowrank.downlink.precision import Observations, Requirements, choose_precision
from fl_lowrank.downlink.store import NO_HISTORY, History
from fl_lowrank.downlink.target import Target
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.plan.rules import Reason
from tests.support.downlink_network import (
    UPDATE,
    Network,
    measure_nmse,
    normal,
    to_model,
    train_model,
)


@pytest.mark.parametrize("number", [0, 3])
@pytest.mark.parametrize(
    ("spec", "nmse"),
    [
        pytest.param(DEFAULT_DOWNLINK, 5e-4, id="default"),
        ("topk(fraction=0.01)", 5e-4),
        ("budget(bytes=300)", 5e-4),
        ("waterfill(ratio=0.5)", 1e-7),
        ("w: waterfill(step=0.001); *: sign()", 1e-7),
    ],
)
def test_a_first_message_is_precise_whenever_a_client_joins(spec, nmse, number):
    network = Network(spec, 3)
    for i in range(number + 1):
        model = train_model(i) | {"v": 1e-3 * normal(20, 20), "mean": normal(48)}
        found = network.send(model, i, "abc" if i == number else "ab")
    assert measure_nmse(found["c"]["w"], model["w"]) <= nmse
    assert measure_nmse(found["c"]["v"], model["v"]) <= 5e-4
    assert torch.equal(found["c"]["mean"], model["mean"])


@pytest.mark.parametrize("scale", [1.0, 5.0])
def test_the_error_follows_the_updates_and_not_the_weights(scale):
    """Client b returns after a long absence, and client c is new."""
    network = Network(num_nodes=20)
    network.send({"w": scale * normal(80, 60)}, 0, "ab")
    model = {"w": scale * normal(80, 60) + 30 * UPDATE * normal(80, 60, seed=1)}
    for found in network.send(model, 30, "bc").values():
        assert 0.4 * UPDATE < (found["w"] - model["w"]).std() < 0.8 * UPDATE


def test_the_error_keeps_shrinking_while_the_updates_stay_large():
    network = Network()
    for number in range(20):
        model = {"w": normal(80, 60) + 0.7**number * UPDATE * normal(80, 60, seed=1)}
        found = network.get(model, number)
    assert (found["w"] - model["w"]).std() < UPDATE / 100


def test_a_model_is_exact_if_it_is_evaluated_before_any_training():
    network = Network()
    for number in range(2):
        found = network.get(train_model(0), number, trains=False)
        assert torch.equal(found["w"], train_model(0)["w"])
    assert network.count_bytes() == 0


def test_an_evaluated_model_is_not_sent_again():
    network = Network(num_nodes=10)
    network.get(train_model(0) | {"p": normal(9, 40).softmax(-1)}, 0)
    model = train_model(1) | {"p": normal(9, 40, seed=1).softmax(-1)}
    evaluated = network.get(model, 1, trains=False)
    assert torch.equal(network.get(model, 1)["w"], evaluated["w"])
    assert network.count_bytes() == 0


def test_a_frozen_array_is_refined_once_although_means_round_it():
    network = Network()
    sizes = []
    for number in range(5):
        frozen = normal(90, 60, seed=9) * (1.0 + 1e-7 * (number % 2))
        found = network.get(train_model(number) | {"frozen": frozen}, number)
        sizes.append(network.costs["a"]["frozen"].size_bytes / frozen.nbytes)
    assert measure_nmse(found["frozen"], frozen) <= 1e-9
    assert sum(sizes) < 0.52
    assert max(sizes[2:]) < 0.001


@pytest.mark.parametrize("spec", [DEFAULT_DOWNLINK, "topk(fraction=0.01)"])
def test_unrelated_models_in_turn_do_not_blend(spec):
    network, other = Network(spec), train_model(0, seed=7)
    for number, model in enumerate([train_model(0), other] * 2):
        assert measure_nmse(network.get(model, number)["w"], model["w"]) <= 5.01e-4


def test_related_models_in_turn_do_not_blend():
    network = Network()
    for number, model in enumerate([train_model(0), train_model(20)] * 2):
        assert measure_nmse(network.get(model, number)["w"], model["w"]) <= 5.01e-4


def test_a_codec_without_a_step_follows_a_jump_after_training():
    network = Network("topk(fraction=0.01)")
    for number, model in enumerate(map(train_model, (0, 1, 2, 40))):
        found = network.get(model, number)
    assert measure_nmse(found["w"], model["w"]) <= 5.01e-4


def test_uneven_weights_keep_their_small_entries_in_every_message():
    network = Network(num_nodes=9)
    model = {"w": normal(100, 50) * torch.logspace(-2, 2, 100)[:, None]}
    network.send({"w": torch.zeros(100, 50)}, 0, "ab")
    for found in network.send(model, 12, "bc").values():
        assert (found["w"] / model["w"] - 1.0).abs().median() < 0.02


def test_uneven_weights_stay_precise_after_a_first_message():
    """The deltas alone would not show that the small entries need a finer step."""
    network = Network(replays=False)
    scales = torch.logspace(-2, 2, 100)[:, None]
    for number in range(4):
        model = {
            "w": scales * (normal(100, 50) + 0.1 * number * normal(100, 50, seed=1))
        }
        found = network.get(model, number)
    assert (found["w"] / model["w"] - 1.0).abs().median() < 0.02


def test_a_counter_in_a_flat_vector_does_not_stop_the_weights():
    network = Network()
    start = normal(5000)
    network.get({"w": start}, 0, trains=False)
    moved = start + UPDATE * normal(5000, seed=1)
    moved[0] += 100.0
    assert (network.get({"w": moved}, 1)["w"] - moved)[1:].std() < 0.7 * UPDATE


def test_a_huge_constant_entry_does_not_make_an_array_frozen():
    network = Network()
    for number in range(3):
        model = train_model(number)
        model["w"][0, 0] = -1e9
        found = network.get(model, number, trains=number > 0)
    assert (found["w"] - model["w"]).std() < UPDATE / 2


@pytest.mark.parametrize("size", [1e-6, 50.0, 1e3, 1e20])
def test_a_model_is_usable_after_any_earlier_change(size):
    network = Network()
    network.get(train_model(0), 0)
    network.get({"w": train_model(0)["w"] + size * normal(80, 60, seed=5)}, 1)
    found = network.get(train_model(9), 2)
    assert measure_nmse(found["w"], train_model(9)["w"]) <= 5e-4


def choose(update_rms, history=None, **given):
    """Return the precision of the first round's spec string, for a trained model."""
    old, new = (Target(to_model(train_model(i)), ()) for i in (0, 1))
    requirements = Requirements(parse_scheduled(DEFAULT_DOWNLINK), **given)
    history = history or History(old.projections, (), {})
    return choose_precision(requirements, new, history, update_rms, 1, is_joining=False)


@pytest.mark.parametrize(
    ("observed", "is_default", "step", "reason"),
    [
        ({}, True, 0.5 * UPDATE, None),
        ({"has_variates": True}, True, 0.1 * UPDATE, Reason.VARIATES),
        ({"has_variates": True}, False, 0.5 * UPDATE, None),
        ({"is_refactored": True}, True, math.inf, Reason.REFACTORED),
        ({"lacks_updates": True}, True, math.inf, Reason.RESHAPED_REPLIES),
    ],
)
def test_the_decision_names_its_step_and_reason(observed, is_default, step, reason):
    found = choose(UPDATE, is_default=is_default, observed=Observations(**observed))
    assert (found.step, found.reason, found.limits) == (pytest.approx(step), reason, {})


def test_the_step_follows_the_delta_while_no_change_is_known():
    assert choose(None).step == pytest.approx(0.5 * UPDATE, rel=0.3)  # by a projection
    assert choose(1e-6, is_default=True).step == pytest.approx(0.5e-6)


def test_a_new_array_gets_the_smaller_of_two_limits():
    w = train_model(1)["w"]
    by_norm = 0.0005 * float(w.square().sum())
    by_step = w.numel() * (0.5 * UPDATE) ** 2 / 12
    assert choose(None, NO_HISTORY).limits == pytest.approx({"w": by_norm})
    assert choose(UPDATE, NO_HISTORY).limits == pytest.approx({"w": by_step})
