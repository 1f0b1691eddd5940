"""An array below the model's typical size gets a smaller error limit."""

import numpy as np
import pytest
import torch

from fl_lowrank.defaults import DEFAULT_DOWNLINK
from fl_lowrank.downlink.precision import Requirements, choose_precision
from fl_lowrank.downlink.store import NO_HISTORY, History
from fl_lowrank.downlink.target import Target
from fl_lowrank.parsing.scheduled import parse_scheduled
from tests.support import legacy_secure
from tests.support.downlink_network import Network, measure_nmse, normal, to_model
from tests.support.front_ends import FRONT_ENDS, draw_model, run_front_end

#: Half of the entries are in an array of 4,096, and half in arrays of 1,024. The
#: typical size is thus 2,048, and the small arrays get half of the limit.
SHAPES = [(64, 64)] + 4 * [(32, 32)]
SHARES = np.array([1.0] + 4 * [0.5])


def compute_limits(shapes, *, is_frozen=False):
    """Return each array's limit as an NMSE."""
    model = {str(i): torch.ones(shape) for i, shape in enumerate(shapes)}
    target = Target(to_model(model), ())
    history = History(target.projections, [*model], {}) if is_frozen else NO_HISTORY
    requirements = Requirements(parse_scheduled(DEFAULT_DOWNLINK))
    found = choose_precision(requirements, target, history, None, 1, is_joining=False)
    return [found.limits[name] / max(x.numel(), 1) for name, x in model.items()]


def train_model(number):
    return {
        str(i): normal(*shape, seed=i) + 0.01 * number * normal(*shape, seed=9)
        for i, shape in enumerate(SHAPES)
    }


def measure_errors(found, sent):
    pairs = zip(found, sent, strict=True)
    return np.array([measure_nmse(*map(torch.as_tensor, pair)) for pair in pairs])


def test_the_limit_is_proportional_to_the_size_and_never_looser():
    assert compute_limits(SHAPES) == pytest.approx(5e-4 * SHARES)
    assert compute_limits(SHAPES, is_frozen=True) == pytest.approx(5e-6 * SHARES)


def test_the_limit_stays_within_reach_of_the_quantizer():
    limits = compute_limits([(512, 512), (16, 16), (100,), (0, 3)])
    assert limits == pytest.approx([5e-4, 1e-6, 0.0, 0.0])


@pytest.mark.parametrize("spec", [DEFAULT_DOWNLINK, "topk(fraction=0.01)"])
@pytest.mark.parametrize("replays", [False, True])
def test_a_late_client_gets_the_same_limits(spec, replays):
    network = Network(spec, 3, replays=replays, start_factor=0.1)
    network.send(train_model(0), 0, "ab")
    found = network.send(train_model(1), 1, "abc")["c"]
    assert bool(network.messages["c"].rest) == replays
    assert all(measure_errors(found.values(), train_model(1).values()) <= 5e-5 * SHARES)


@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.parametrize(
    ("settings", "nmse"),
    [
        pytest.param({}, 5e-4, id="default"),
        pytest.param({"preset": "precise"}, 5e-5, id="precise"),
        ({"preset": "precise", "downlink": "topk(fraction=0.1)"}, 5e-5),
    ],
)
def test_each_front_end_sends_the_first_model_of_its_preset(front_end, settings, nmse):
    model = draw_model(*SHAPES)
    received = run_front_end(front_end, model, **settings).received
    used = measure_errors(received[0], model) / (nmse * SHARES)
    assert all((used > 0.8) & (used <= 1.0))


def test_a_late_client_of_secure_aggregation_gets_the_same_limits():
    """The first round's model is exact, so only a late client has a limit."""

    class WithLateClient(legacy_secure.Recording):
        def configure_fit(self, server_round, parameters, client_manager):
            pairs = super().configure_fit(server_round, parameters, client_manager)
            return pairs[: server_round + 2]

    inner, first_models = WithLateClient(draw_model(*SHAPES), 4), {}

    def record(arrays, client, round_):
        first_models.setdefault(client, arrays)
        # So large that the step limits the error less than the norm does.
        return legacy_secure.take_steps(lambda _: 100.0)(arrays, client, round_)

    legacy_secure.federate(record, 2, inner=inner)
    *_, late = first_models.values()
    used = measure_errors(late, inner.models[1]) / (5e-4 * SHARES)
    assert all((used > 0.8) & (used <= 1.0))


@pytest.mark.parametrize("start_factor", [1.0, 0.1])
def test_a_first_message_replaces_only_a_larger_replay(start_factor):
    """One client returns in each round. A replay may cost half as much again."""
    absent = "cdefgh"
    network = Network("ecsq(nmse=0.05)", 3, start_factor=start_factor)
    network.send(train_model(0), 0, "ab" + absent)
    first, missed, restarts = network.count_bytes(), 0, set()
    for number, client in enumerate(absent, 1):
        network.send(train_model(number), number, "ab" + client)
        is_first = network.messages[client].links[0].before == 0
        restarts.add(is_first)
        assert first < missed if is_first else missed <= 1.5 * first
        missed += network.count_bytes()
    assert restarts == {False, True}
