"""Flower's deprecated DP wrappers count as wrappers with client-side clipping."""

import numpy as np
import pytest
from flwr.server import strategy as flower
from flwr.server.workflow.default_workflows import default_fit_workflow

from fl_lowrank.clients import CompressionMod
from fl_lowrank.plan.causes import Cause
from fl_lowrank.strategies import Compressed
from tests.support.legacy_secure import (
    NUM_CLIENTS,
    Recording,
    create_model,
    draw_update,
    federate,
    list_warnings,
)

pytestmark = pytest.mark.skipif(
    not hasattr(flower, "DPFedAvgFixed"), reason="Flower has removed these wrappers"
)
UNMASKED = {"mods": [CompressionMod()], "workflow": default_fit_workflow}


def wrap_with(**settings):
    def wrap(inner):
        private = flower.DPFedAvgFixed(inner, NUM_CLIENTS, 1.0, noise_multiplier=0.0)
        return Compressed(private, seed=0, **settings)

    return wrap


@pytest.mark.parametrize("name", ["DPFedAvgFixed", "DPFedAvgAdaptive"])
def test_the_defaults_are_those_of_other_strategies(name):
    strategy = Compressed(getattr(flower, name)(flower.FedAvg(), 100, 1.0))
    usual = Compressed(flower.FedAvg())
    assert str(strategy.feedback) == str(usual.feedback)
    assert str(strategy.uplink.codec) == str(usual.uplink.codec)


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({}, id="defaults"),
        {"uplink": "randk(fraction=0.5)", "feedback": "plain"},
    ],
)
def test_no_uplink_lengthens_an_update(settings):
    """The one client repeats an update of norm 1, so that a residual builds up."""
    weights, _ = create_model()
    update = draw_update(weights.shape, client=0, round_=0)
    update = np.float32(update / np.linalg.norm(update))
    ours = federate(
        lambda arrays, client, round_: [arrays[0] + update],
        num_rounds=4,
        inner=Recording([weights], 1, min_fit_clients=1, min_evaluate_clients=1),
        wrap=wrap_with(**settings),
        **UNMASKED,
    )
    models, means = ours.inner.models, ours.inner.means
    norms = [np.linalg.norm(means[i + 1][0] - models[i][0]) for i in range(4)]
    assert min(norms) > 0.5
    assert max(norms) <= 1.0 + 1e-5


def test_no_window_follows_the_secure_sum(caplog):
    ours = federate(num_rounds=2, wrap=wrap_with())
    assert ours.list_ways(2) == ["full", "full"]
    assert Cause.SECURE_PRIVATE in ours.list_causes("up", "0")
    assert not list_warnings(caplog)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({}, None),
        ({"feedback": "ef"}, None),
        ({"feedback": "ef21"}, 'feedback="ef21'),
        pytest.param({"feedback": "efdiana"}, 'feedback="efdiana', id="efdiana"),
        ({"uplink": "waterfill(nmse=linear(0.1, 0.2, rounds=5))"}, None),
    ],
)
def test_an_unsafe_setting_runs_with_one_warning(settings, words, caplog):
    ours = federate(num_rounds=2, wrap=wrap_with(**settings), **UNMASKED)
    assert list(ours.inner.means) == [1, 2]
    warnings = [
        text for text in list_warnings(caplog) if "client-side clipping" in text
    ]
    assert [words in text for text in warnings] == ([True] if words else [])


def test_a_checkpoint_with_a_written_uplink_resumes(tmp_path, caplog):
    path = tmp_path / "run"
    former = wrap_with(feedback="ef", uplink="waterfill(nmse=0.1)", checkpoint=path)
    federate(num_rounds=1, wrap=former, **UNMASKED)
    caplog.clear()
    caplog.set_level("INFO", "flwr")
    ours = federate(num_rounds=2, wrap=wrap_with(resume=path), **UNMASKED)
    assert list(ours.inner.means) == [1, 2]
    assert "rounds 1 to 1 are skipped" in caplog.text
    assert "client-side clipping" not in caplog.text
