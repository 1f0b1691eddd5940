"""The advice on the initial model and on costly arrays, in the report and the log."""

import logging
import re

import numpy as np
import pytest
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerConfig
from flwr.server.strategy import FedAvg

from fl_lowrank.clients import CompressionMod
from fl_lowrank.compare import Comparison
from fl_lowrank.compare.judging.alternatives import suggest_untried_setting
from fl_lowrank.compare.record import DEFAULTS, PLAIN, RunRecord
from fl_lowrank.compare.running.legacy import run_server
from fl_lowrank.compare.running.pairing import Pairing
from fl_lowrank.strategies.ledger import Entry
from fl_lowrank.strategies.reporting.initial_cost import estimate_initial_cost

START = [np.random.default_rng(0).normal(size=(300, 200)).astype("f")]


class Tuner(NumPyClient):
    def get_parameters(self, config):
        return START

    def fit(self, parameters, config):
        step = np.random.default_rng().normal(size=START[0].shape).astype("f")
        return [parameters[0] + step / 100_000], 1, {}

    def evaluate(self, parameters, config):
        return float(parameters[0].std()), 1, {}


def compare(*, on_server, on_clients, num_federations=1, **settings):
    """Fine-tune a model, which the server or the clients may be given."""
    runs = {}
    for name, arguments in {PLAIN: None, "x": settings}.items():
        mod = CompressionMod(initial_arrays=START if on_clients else None)
        app = ClientApp(lambda context: Tuner().to_client(), mods=[mod])
        parameters = ndarrays_to_parameters(START) if on_server else None
        with Pairing(arguments, 0) as pairing:
            for _ in range(num_federations):
                strategy = FedAvg(initial_parameters=parameters)
                parts = {"strategy": strategy, "config": ServerConfig(3)}
                run_server(pairing.connect(app, 2, adds_mod=False), parts)
        runs[name] = [pairing.record]
    return Comparison(2, {"x": settings}, runs=runs)


@pytest.mark.parametrize("on_server", [False, True])
def test_following_the_advice_gives_the_predicted_ratio(on_server, caplog):
    advised = compare(on_server=True, on_clients=True)
    assert "initial model" not in str(advised)
    caplog.set_level(logging.INFO, "flwr")
    caplog.clear()
    report = " ".join(str(compare(on_server=on_server, on_clients=False)).split())
    assert "The later rounds" in report
    for text in (report, caplog.text):
        for words in ("initial_parameters", "initial_arrays=", "build_initial_model"):
            assert words in text
        predicted = int(re.search(r"about (\d+)x", text)[1])
        assert predicted == pytest.approx(advised.effects["x"].ratio, rel=0.2)


def test_the_refinement_is_the_excess_of_the_second_model():
    entries = [Entry(0, "a", "up", "evaluate", 500, 0)]
    for round_, (train, evaluate) in enumerate([(100, 90), (1, 30), (1, 20)], 1):
        entries.append(Entry(round_, "a", "down", "train", train, 0))
        entries.append(Entry(round_, "a", "down", "evaluate", evaluate, 0))
    assert estimate_initial_cost(entries, []) == (500, 100 + 60)


def test_a_costly_array_is_listed_once_for_all_federations():
    comparison = compare(
        on_server=True, on_clients=False, num_federations=2, uplink="f16()"
    )
    rows = re.findall(r"^  (\w+link) +'0' +(\S+ \S+)", str(comparison), re.MULTILINE)
    assert sorted(direction for direction, _ in rows) == ["downlink", "uplink"]
    assert dict(rows)["uplink"] == "1.44 MB"  # 12 updates of 120 kB


@pytest.mark.parametrize(
    ("presets", "advice"),
    [
        (["default", "compact"], "--presets precise"),
        (["compact"], "--presets default precise"),
        (["precise"], 'uplink="f16()" together with downlink="f16()" in the app'),
    ],
)
def test_the_untried_setting_is_more_precise_than_the_tried_ones(presets, advice):
    comparison = Comparison(2, {name: {"preset": name} for name in presets})
    assert suggest_untried_setting(comparison) == advice


@pytest.mark.parametrize(
    ("own", "advice"),
    [
        ({"preset": "precise"}, 'uplink="f16()"'),
        ({"uplink": "f16()", "downlink": "f16()"}, 'uplink="identity()"'),
        ({"uplink": "f16()"}, "--presets"),
    ],
)
def test_the_settings_of_the_app_are_not_suggested_again(own, advice):
    runs = {PLAIN: [RunRecord(own_settings=DEFAULTS | own)], "own": [RunRecord()]}
    comparison = Comparison(2, {"own": {}}, runs=runs)
    assert suggest_untried_setting(comparison).startswith(advice)


@pytest.mark.parametrize(
    ("dtype", "preset", "advice"),
    [
        ("float64", "default", "uplink=None"),
        ("float64", "precise", "uplink=None"),
        ("float64", "compact", "--presets default"),
        ("float32", "default", "--presets precise"),
    ],
)
def test_the_advice_knows_that_a_small_model_is_lossless(
    dtype, preset, advice, monkeypatch
):
    monkeypatch.setitem(globals(), "START", [START[0][:20].astype(dtype)])
    comparison = compare(on_server=True, on_clients=True, preset=preset)
    assert suggest_untried_setting(comparison).startswith(advice)
    report = " ".join(str(comparison).split())
    for part in ("nothing is saved.", 'uplink="f16()", downlink="f16()" saves'):
        assert (part in report) == (advice == "uplink=None")


def test_a_small_model_is_not_blamed_for_large_integer_replies(monkeypatch):
    def fit(self, parameters, config):
        counts = np.random.default_rng(0).integers(2**62, size=5000)
        return [parameters[0] + 0.001, counts], 1, {}

    model = [START[0][:2].astype("f8"), np.zeros(5000, np.int64)]
    monkeypatch.setitem(globals(), "START", model)
    monkeypatch.setattr(Tuner, "fit", fit)
    trained = ndarrays_to_parameters([model[0] + 0.001, model[1]])
    monkeypatch.setattr(FedAvg, "aggregate_fit", lambda *_: (trained, {}))
    report = " ".join(str(compare(on_server=True, on_clients=True)).split())
    assert "nothing is saved" not in report
    assert "integer: '1' has an integer or boolean dtype" in report


def test_a_record_with_automatic_16_bits_still_gets_a_more_precise_setting():
    runs = {PLAIN: [RunRecord()], "default": [RunRecord(auto_is_f16=True)]}
    comparison = Comparison(2, {"default": {"preset": "default"}}, runs=runs)
    assert suggest_untried_setting(comparison).startswith('uplink="identity()"')


def test_the_precise_preset_is_compared_and_its_line_is_shown():
    comparison = compare(on_server=True, on_clients=True, preset="precise")
    default = compare(on_server=True, on_clients=True, preset="default")
    assert 4.0 < comparison.effects["x"].ratio < default.effects["x"].ratio
    assert 'Compressed(strategy, preset="precise")' in str(comparison)
