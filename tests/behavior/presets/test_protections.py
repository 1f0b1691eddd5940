"""No setting removes a protection in silence, and nothing loosens ``"precise"``."""

from itertools import count, product

import pytest
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    FedAdam,
    FedAvg,
    FedAvgM,
    FedMedian,
)

from fl_lowrank.defaults import (
    DEFAULT_DOWNLINK,
    DEFAULT_UPLINK,
    MOMENTUM_DOWNLINK,
    PRECISE_DOWNLINK,
    PRECISE_UPLINK,
    PRESETS,
)
from fl_lowrank.downlink.precision import Observations, choose_precision
from fl_lowrank.downlink.store import History
from fl_lowrank.downlink.target import Target
from fl_lowrank.errors import SettingError
from fl_lowrank.model.codec import ModelCodec
from fl_lowrank.parsing.scheduled import parse_scheduled
from fl_lowrank.plan.rules import Reason
from fl_lowrank.strategies import Compressed, DiLoCo, FedBuff
from fl_lowrank.strategies.precision.targets import choose_targets
from fl_lowrank.strategies.running.run import Run
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.downlink_network import UPDATE, to_model, train_model
from tests.support.random_arrays import noise
from tests.support.small_runs import app_of, logged, record_of, record_requests, train

SHAPE = 80, 60
RULES = "head: f16(); *: auto"
STRATEGIES = {
    "FedAvg": FedAvg,
    "FedAvgM": lambda: FedAvgM(server_momentum=0.9),
    "FedAdam": FedAdam,
    "DiLoCo": DiLoCo,
    "FedMedian": FedMedian,
    "FedBuff": lambda: FedBuff(2, 2),
}
OBSERVATIONS = [
    Observations(*values)
    for values in product([False, True], [False, True], [1.0, 0.5], [False, True])
]


def read_shared(spec):
    return ModelCodec(spec).shared_compressor


def find_downlink_step(strategy, observed, *, evaluates):
    """Return the step of a delta that is ten times as large as the updates."""
    run = Run(strategy._run_settings, strategy.inner)
    run.begin(record_of(w=noise(0, SHAPE)))
    run.state.downlink.configure((), observed)
    requirements = run.state.downlink.server.requirements
    old, new = (Target(to_model(train_model(i)), ()) for i in (0, 1))
    update_rms = requirements.estimate_update_rms(
        requirements.create_codec(new), UPDATE / 15, sends_evaluations=evaluates
    )
    history = History(old.projections, (), {})
    found = choose_precision(
        requirements, new, history, update_rms, 1, is_joining=False
    )
    return found.step


@pytest.mark.parametrize("feedback", ["ef", "plain", "w: plain; *: ef", "ef21"])
@pytest.mark.parametrize("make", STRATEGIES.values(), ids=STRATEGIES)
def test_nothing_loosens_the_precise_preset(make, feedback):
    settings = {"preset": "precise", "memory": "per-node"}
    strategy = Compressed(make(), feedback=feedback, **settings)
    for observed, round_ in product(OBSERVATIONS, [1, 30]):
        targets = choose_targets(strategy.uplink, observed, round_)
        assert read_shared(targets.spec).nmse <= 0.001
        assert (targets.max_bits, targets.floor_nmse) == (0.0, 0.0)
        assert targets.absence_nmse is None
    for evaluates in False, True:
        usual = Compressed(FedAvg(), **settings)
        limit = find_downlink_step(usual, Observations(), evaluates=evaluates)
        assert limit <= 0.1 * UPDATE / 10 * 1.001
        for observed in OBSERVATIONS:
            assert find_downlink_step(strategy, observed, evaluates=evaluates) <= limit


def test_the_preset_applies_under_client_side_clipping():
    inner = DifferentialPrivacyClientSideFixedClipping(FedAvg(), 1.0, 1.0, 2)
    strategy = Compressed(inner, preset="precise")
    assert str(strategy.uplink.codec) == PRECISE_UPLINK
    assert str(strategy.downlink) == PRECISE_DOWNLINK


@pytest.mark.parametrize("model_bytes", [10_000, 100_000, 10**8])
@pytest.mark.parametrize("make", STRATEGIES.values(), ids=STRATEGIES)
def test_precise_has_no_looser_target_than_the_default(make, model_bytes):
    strategies = [Compressed(make(), preset=name) for name in ("precise", "default")]
    for observed, absence in product(OBSERVATIONS, [1, 4]):
        precise, default = (
            read_shared(
                choose_targets(x.uplink, observed, 1, absence, model_bytes).spec
            )
            for x in strategies
        )
        assert precise.nmse <= default.nmse
        assert precise.ratio >= default.ratio


@pytest.mark.parametrize("preset", PRESETS)
@pytest.mark.parametrize("make", STRATEGIES.values(), ids=STRATEGIES)
def test_a_switched_on_downlink_is_as_fine_as_auto_and_the_default(make, preset):
    switched, auto = (
        Compressed(make(), downlink=value, preset=preset).downlink
        for value in (True, "auto")
    )
    for round_, other in product(
        range(1, 40), [auto, parse_scheduled(DEFAULT_DOWNLINK)]
    ):
        own, bound = read_shared(switched.at(round_)), read_shared(other.at(round_))
        assert own.updates <= bound.updates
        assert own.overall <= bound.overall
        assert own.ratio >= bound.ratio


@pytest.mark.parametrize("preset", PRESETS)
@pytest.mark.parametrize("make", [FedAvg, FedAdam])
def test_a_rule_with_auto_keeps_the_preset_and_its_protections(make, preset):
    ruled = Compressed(make(), RULES, downlink=RULES, preset=preset)
    bare = Compressed(make(), preset=preset)
    assert str(ruled.downlink) == f"head: f16(); *: {bare.downlink}"
    for observed, round_ in product(OBSERVATIONS, [1, 15, 30]):
        found, expected = (
            vars(choose_targets(x.uplink, observed, round_)) for x in (ruled, bare)
        )
        assert found == expected | {"spec": f"head: f16(); *: {expected['spec']}"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("head: f16()\n*: 'AUTO'  # the rest", "head: f16(); *: {}"),
        ("head, tail: auto; *: f16()", "head: {0}; tail: {0}; *: f16()"),
        ("autoencoder.*: f16(); *: sign()", "autoencoder.*: f16(); *: sign()"),
    ],
)
def test_the_spellings_of_a_rule_with_auto(text, expected):
    found = Compressed(FedAvg(), text).uplink.codec
    assert found == parse_scheduled(expected.format(DEFAULT_UPLINK))


def test_a_waterfill_after_auto_is_rejected():
    with pytest.raises(SettingError, match="put the rule with auto last"):
        Compressed(FedAvg(), "head: auto; *: waterfill(nmse=0.5)")


def run(arrays, inner=None, num_rounds=2, num_nodes=2, **settings):
    """Return the strategy, its requests and its warnings about written specs."""
    seeds = count(1)

    def step(received, partition):
        return {n: x + noise(next(seeds), x.shape, 0.01) for n, x in received.items()}

    strategy = Compressed(inner or FedAvg(fraction_evaluate=0.0), seed=0, **settings)
    grid = LoopbackGrid(app_of(step), num_nodes)
    requests = record_requests(grid)
    with logged() as lines:
        train(strategy, grid=grid, arrays=record_of(**arrays), num_rounds=num_rounds)
    return (
        strategy,
        requests,
        [line for line in lines if "allows a larger error" in line],
    )


def with_variates():
    model = {"w": noise(0, SHAPE), "head": noise(1, (40, 30))}
    return model | {f"c.{name}": 0 * x for name, x in model.items()}


def test_clients_get_rules_without_auto():
    strategy, requests, warnings = run(with_variates(), uplink=RULES, downlink=RULES)
    assert requests[-1].codec == f"head: f16(); *: {PRECISE_UPLINK}"
    requirements = strategy._current_run.state.downlink.server.requirements
    assert str(requirements.spec) == f"head: f16(); *: {PRECISE_DOWNLINK}"
    assert not warnings


@pytest.mark.parametrize(
    ("settings", "warned"),
    [
        ({"uplink": "topk(fraction=0.1)"}, ["uplink"]),
        (
            {"uplink": DEFAULT_UPLINK, "downlink": DEFAULT_DOWNLINK},
            ["uplink", "downlink"],
        ),
        ({"downlink": MOMENTUM_DOWNLINK}, ["downlink"]),
        ({"uplink": PRECISE_UPLINK, "downlink": PRECISE_DOWNLINK}, []),
        ({"uplink": "f16()", "downlink": "waterfill(nmse=0.0001)"}, []),
        pytest.param(
            {"uplink": "identity()", "downlink": True}, [], id="lossless uplink"
        ),
        pytest.param(
            {"uplink": "*w: topk(fraction=0.01); *: auto"}, ["uplink"], id="loose rule"
        ),
        ({"downlink": "*w: topk(fraction=0.01); *: auto"}, ["downlink"]),
    ],
)
def test_control_variates_warn_once_of_a_looser_spec_string(settings, warned):
    _, _, warnings = run(with_variates(), **settings)
    assert len(warnings) == len(warned)
    for line, name in zip(warnings, warned, strict=True):
        assert f"Remove {name}=" in line


class InTurn(FedAvg):
    """Trains another client in each round."""

    def configure_train(self, server_round, *arguments):
        messages = super().configure_train(server_round, *arguments)
        ordered = sorted(messages, key=lambda message: message.metadata.dst_node_id)
        return [ordered[server_round % len(ordered)]]


@pytest.mark.parametrize(
    ("uplink", "num_nodes", "warns"),
    [
        ("topk(fraction=0.1)", 14, True),
        (DEFAULT_UPLINK, 14, True),
        ("topk(fraction=0.1)", 3, False),
        ("waterfill(nmse=0.02)", 14, False),
        ("natural_stochastic()", 14, False),
        ("auto", 14, False),
        ("w: topk(fraction=0.1); *: auto", 14, True),
    ],
)
def test_long_absences_warn_once_of_a_biased_spec_string(uplink, num_nodes, warns):
    arrays, inner = {"w": noise(0, (30, 20))}, InTurn(fraction_evaluate=0.0)
    _, _, warnings = run(arrays, inner, 19, num_nodes, uplink=uplink)
    assert len(warnings) == warns
    assert all('uplink="waterfill(nmse=0.02)"' in line for line in warnings)


@pytest.mark.parametrize("feedback", ["plain", "*: plain"])
def test_clients_without_error_feedback_do_not_count_as_absent(feedback):
    arrays, inner = {"w": noise(0, (30, 20))}, FedAvg(fraction_evaluate=0.0)
    settings = {"uplink": "topk(fraction=0.1)", "feedback": feedback}
    _, _, warnings = run(arrays, inner, 19, 2, **settings)
    assert not warnings


def test_an_absence_tightens_only_the_rule_with_auto():
    arrays = {"w": noise(0, (30, 20)), "head": noise(1, (30, 21))}
    uplink = "head: waterfill(nmse=0.4); *: auto"
    _, requests, _ = run(arrays, InTurn(fraction_evaluate=0.0), 12, 14, uplink=uplink)
    written, default = ModelCodec(requests[-1].codec).compressors
    assert (written.nmse, default.nmse) == (0.4, 0.02)


def test_the_limit_for_a_refactored_model_holds_after_a_warm_up():
    spec = "steps(identity(), at=5, then=waterfill(nmse=0.1))"
    uplink, observed = (
        Compressed(FedAvg(), spec).uplink,
        Observations(is_refactored=True),
    )
    first, later = (choose_targets(uplink, observed, round_) for round_ in (1, 9))
    assert (first.spec, first.reason) == ("identity()", None)
    assert (read_shared(later.spec).nmse, later.reason) == (0.0002, Reason.REFACTORED)
