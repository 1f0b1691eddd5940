"""Apps with secure aggregation as people write them, and what their logs advise."""

import logging
from types import FunctionType

import numpy as np
import pytest
from flwr.app import Message
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.compat.common import recorddict_compat as records

from fl_lowrank.clients import CompressedClient, CompressionMod, run_log
from tests.support.legacy_secure import (
    EXACT,
    ROUNDING,
    Client,
    Recording,
    compute_mean_update,
    create_model,
    draw_update,
    federate,
    jump_in,
    list_warnings,
)


@pytest.fixture(autouse=True)
def _capture_all_advice(caplog, monkeypatch):
    caplog.set_level(logging.INFO, "flwr")
    monkeypatch.setattr(run_log, "_logged", {})


def list_speakers(caplog, words):
    return {text.partition(":")[0] for text in caplog.messages if words in text}


def create_client(context):
    return Client(context.node_config["partition-id"], jump_in(2))


def test_a_grid_that_forwards_its_attributes_is_compressed(caplog):
    class Forwarding:
        def __init__(self, grid):
            self.grid = grid

        def __getattr__(self, name):
            return getattr(self.grid, name)

    ours = federate(jump_in(2), 2, wrap_grid=Forwarding)
    assert ours.count_fetched(2) > 0
    assert ours.measure_error(2, 2.0) < EXACT
    assert not list_warnings(caplog)


@pytest.mark.parametrize("is_healthy", [True, False])
def test_a_short_run_ends_with_a_table_only_if_arrays_lack_windows(is_healthy, caplog):
    model = [x if is_healthy else x + 1.0 for x in create_model()]
    ours = federate(num_rounds=2, model=model)
    caplog.clear()  # earlier runs log their summaries when they are collected
    ours.strategy._current_run.state.log_summary()
    assert ("ratio is only" in caplog.text) != is_healthy
    if is_healthy:
        assert "CompressionMod(initial_arrays=" in caplog.text
        assert "mods=[mod, secaggplus_mod]" in caplog.text
        assert "CompressedClient" not in caplog.text


@pytest.mark.parametrize(
    ("settings", "advised"),
    [
        ({"uplink": "identity()"}, {"downlink=None"}),
        pytest.param({"downlink": None}, {'uplink="identity()"'}, id="no downlink"),
        ({"uplink": "identity()", "downlink": None}, set()),
    ],
)
def test_the_first_line_advises_only_what_is_not_set(settings, advised, caplog):
    federate(num_rounds=1, **settings)
    (line,) = (text for text in caplog.messages if "clients send" in text)
    remedies = 'uplink="identity()"', "downlink=None"
    assert {remedy for remedy in remedies if remedy in line} == advised


def test_both_logs_explain_a_wrapped_client(caplog):
    app = ClientApp(
        lambda context: CompressedClient(create_client(context)), [secaggplus_mod]
    )
    ours = federate(num_rounds=1, app=app)
    words = "which CompressedClient cannot do"
    assert list_speakers(caplog, words) == {"Compressed", "CompressionMod"}
    assert "clients send" not in caplog.text
    rows = [row for row in ours.strategy.ledger.arrays() if row["direction"] == "up"]
    assert [row["array"] for row in rows[:2]] == ["0", "1"]  # the largest first


def test_both_logs_explain_a_client_app_of_the_message_api(caplog):
    app = ClientApp(mods=[CompressionMod()])

    @app.train(mods=[secaggplus_mod])
    def train(message, context):
        ins = records.recorddict_to_fitins(message.content, keep_input=True)
        result = create_client(context).to_client().fit(ins)
        content = records.fitres_to_recorddict(result, keep_input=True)
        return Message(content, reply_to=message)

    federate(num_rounds=1, app=app)
    assert list_speakers(caplog, "set registration=False") == {"Compressed"}
    assert list_speakers(caplog, "not with @app.train") == {"CompressionMod"}
    advised = {"registration": False, "uplink": "identity()", "downlink": True}
    ours = federate(num_rounds=2, app=app, **advised)
    assert ours.measure_error(2, 2.0) < EXACT
    assert ours.strategy.ledger.compute_ratio("up") > 2.0


@pytest.mark.parametrize("sent", [[], [np.zeros(1)]])
def test_both_logs_explain_a_server_that_sends_no_model(sent, caplog):
    class Asking(Recording):
        def configure_fit(self, server_round, parameters, client_manager):
            parameters = ndarrays_to_parameters(sent)
            return super().configure_fit(server_round, parameters, client_manager)

    def work(arrays, client, round_):
        return [draw_update(20_000, client, round_)]

    ours = federate(work, 2, inner=Asking([]))
    wanted = compute_mean_update(20_000, 2)
    np.testing.assert_allclose(ours.inner.means[2][0], wanted, atol=ROUNDING)
    if sent:
        assert ours.strategy.ledger.compute_ratio("up") > 1.9
    else:
        speakers = list_speakers(caplog, "send any small array")
        assert speakers == {"Compressed", "CompressionMod"}
        assert "clients send" not in caplog.text


def test_flowers_mod_is_recognized_in_its_compat_package(caplog):
    name = "flwr.compat.client.mod.secure_aggregation.secaggplus_mod"
    moved = FunctionType(
        secaggplus_mod.__code__, secaggplus_mod.__globals__ | {"__name__": name}
    )
    federate(num_rounds=1, mods=[moved, CompressionMod()])
    assert "secaggplus_mod comes before" in caplog.text
