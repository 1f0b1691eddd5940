"""A limit holds whatever happens on the server, and never falsifies a result."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients.limits import Limits
from fl_lowrank.downlink.store import MAX_BYTES_VARIABLE, ReferenceStore
from fl_lowrank.errors import ProtocolError, SettingError
from fl_lowrank.limits import DOWNLOAD_KEY, UPLOAD_KEY
from fl_lowrank.strategies import CompressedGrid
from fl_lowrank.tools.testing import LOST, Fault, ScriptedFaults, late
from tests.support import fleet as fleets
from tests.support.federations import Federation, draw, take_step
from tests.support.limited_fleet import FRONT_ENDS, LIMIT, Fleet, to_record
from tests.support.small_runs import run_state_of

MODEL_BYTES = 41_256


def list_excesses(fleet, limit=LIMIT):
    return [r for r, size in fleet.sum_rounds("down").items() if size > limit]


def test_a_small_store_keeps_the_reference_of_a_limited_client(monkeypatch):
    monkeypatch.setenv(MAX_BYTES_VARIABLE, str(3 * MODEL_BYTES))
    fleet, used = Fleet(count=8), []
    fleet.fraction = 0.4

    def measure(round_):
        store = run_state_of(fleet.strategy).downlink.server.store
        used.append(store.ram_bytes + store.disk_bytes)

    fleet.on_round = measure
    fleet.run(12, evaluates=False)
    first, *later = fleet.sum_rounds("down")
    assert later
    assert list_excesses(fleet) == [first]
    assert max(used) <= 6 * MODEL_BYTES


@pytest.mark.parametrize("front_end", ["Compressed", "CompressedGrid", "legacy"])
def test_a_full_disk_costs_one_whole_model_in_ten_rounds(
    front_end, monkeypatch, caplog
):
    monkeypatch.setattr(ReferenceStore, "write", lambda *_: {})
    fleet = Fleet()
    fleet.run(12, front_end, evaluates=False)
    assert list(fleet.sum_rounds("down")) == [1, 2, 12]
    own = (text for text in caplog.messages if text.startswith("Compressed"))
    assert sum("only once in 10 rounds" in text for text in own) == 1
    assert fleet.list_trainers(7) == [0, 1]


@pytest.mark.parametrize("front_end", ["Compressed", "CompressedGrid"])
def test_restarts_cost_one_whole_model_in_ten_rounds(front_end):
    fleet = Fleet()

    class Returning(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            if server_round in {4, 7}:
                arrays = to_record(fleet.model)
            return super().configure_train(server_round, arrays, config, grid)

    fleet.run(15, front_end, inner=Returning(fraction_evaluate=0.0))
    assert list_excesses(fleet) == [1, 4, 14]
    received = fleet.received["train", fleet.limited]
    assert list(received) == [1, 2, 3, 4, 5, 6, 14, 15]
    np.testing.assert_allclose(received[14]["w0"], fleet.models[13]["w0"], atol=0.05)


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_round_in_which_all_clients_sit_out_raises(front_end, monkeypatch):
    monkeypatch.setattr(ReferenceStore, "write", lambda *_: {})
    fleet = Fleet()
    fleet.configs = [{DOWNLOAD_KEY: LIMIT}] * 3
    with pytest.raises(ProtocolError, match="has no clients"):
        fleet.run(8, front_end, evaluates=False)


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_a_node_that_restarts_with_another_limit_gets_it(front_end):
    fleet = Fleet({DOWNLOAD_KEY: 4000})
    fleet.on_round = lambda r: r == 2 and fleet.restart(2, {DOWNLOAD_KEY: 700})
    fleet.run(9, front_end, evaluates=False)
    assert fleet.get_usage()["download_limit"] == 700
    assert all(size <= 700 for _, size in fleet.sizes["down", 2][-2:])


@pytest.mark.parametrize("front_end", ["CompressedGrid", "legacy"])
def test_a_lost_registration_costs_one_refused_model(front_end):
    faults = ScriptedFaults({(1, 2): Fault(request=LOST)})
    if front_end == "legacy":  # which asks each client in an exchange of its own
        faults = ScriptedFaults({(i, 2): Fault(request=LOST) for i in (1, 2, 3)})
    fleet = Fleet(faults=faults)
    fleet.run(5, front_end, evaluates=False)
    assert list_excesses(fleet) == [1, 2]
    assert 2 in fleet.list_trainers(5)


@pytest.mark.parametrize(
    "config",
    [
        {"fl_lowrank_upload_limit": "5kB"},
        {"FL-LOWRANK.Upload_Limit": 5000, UPLOAD_KEY: 6000},
        {"fl-lowrank": {"upload-limit": "5K"}, "upload-limit": 300},
    ],
)
def test_a_key_may_be_spelled_in_any_way(config):
    assert Limits().apply_node_config(config) == Limits(upload=5000)
    with pytest.raises(SettingError, match="expected one of the keys"):
        Limits().apply_node_config(config | {"FL_LOWRANK_LIMIT": 1})


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_no_evaluation_counts_while_a_third_is_withheld(front_end, monkeypatch, caplog):
    results = []
    for module in "flwr.serverapp.strategy", "flwr.server.strategy":

        def aggregate(self, server_round, replies, failures=None):
            is_legacy = failures is not None
            results.extend(x for x in replies if is_legacy or not x.has_error())
            return (None, {}) if is_legacy else None

        monkeypatch.setattr(f"{module}.FedAvg.aggregate_evaluate", aggregate)
    fleet = Fleet({DOWNLOAD_KEY: 700})
    fleet.run(3, front_end)
    assert not results
    (warning,) = (text for text in caplog.messages if "evaluate_fn" in text)
    assert "partition-2" in warning
    if front_end.startswith("Compressed"):
        assert not fleet.received["evaluate", 0]
        assert sum("would misrepresent" in text for text in fleet.errors) == 9


def test_the_log_says_that_budget_has_replaced_a_written_compressor(caplog):
    fleet = Fleet({UPLOAD_KEY: 600})
    with caplog.at_level("INFO", "flwr"):
        fleet.run(2, evaluates=False, uplink="sign()")
    assert caplog.text.count("are encoded by budget instead") == 1
    assert "2 updates were encoded by budget" in caplog.text
    assert [row["cut_updates"] for row in fleet.strategy.ledger.usage()] == [0, 0, 2]


def test_the_largest_round_omits_the_first_model_of_every_client():
    fleet = Fleet()
    for row in fleet.run(3, evaluates=False).usage():
        _, *later = fleet.sizes["down", int(row["client"][-1])]
        assert row["largest_down"] == max(size for _, size in later)


def test_the_largest_round_omits_the_trained_arrays_that_follow_a_restart():
    def train(model, client, round_):
        return model | take_step({"w": model["w"]}, client, round_)

    def restart(model, round_, client):
        if (round_, client) == (3, 0):
            run.wrapper.restart()
        return model

    initial = {"w": draw(0, shape=(300, 300)), "frozen": draw(1)}
    run = Federation(initial, train, restart)
    run.run(4)
    sizes = {x.round: x.size_bytes for x in run.ledger.entries if x.direction == "down"}
    deltas = max(sizes[2], sizes[4])
    assert [row["largest_down"] for row in run.ledger.usage()] == [deltas] * 2
    assert deltas < sizes[3]


def test_the_largest_round_omits_the_models_of_a_node_that_is_still_registering():
    nodes = fleets.Fleet()
    nodes.faults = ScriptedFaults({(1, 2): Fault(reply=late(2))})
    grid = CompressedGrid(nodes)
    for round_ in range(1, 5):
        messages = fleets.create_messages(nodes.node_ids, round_)
        grid.pull_messages(grid.push_messages(messages))
    whole = fleets.WEIGHTS.nbytes
    assert max(entry.size_bytes for entry in grid.ledger.entries) >= whole
    rows = grid.ledger.usage()
    assert len(rows) == 3
    assert max(max(row["largest_up"], row["largest_down"]) for row in rows) < whole / 2
