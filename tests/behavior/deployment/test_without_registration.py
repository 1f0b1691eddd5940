"""``registration=False``: deployed clients train without registering first."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.errors import ProtocolError, SettingError
from fl_lowrank.flower.coalescing import is_coalesced
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.tools.testing import LoopbackGrid
from tests.support.http_network import NUM_NODES
from tests.support.small_runs import (
    OwnLoop,
    fedavg_by_hand,
    quadratic_app,
    train,
)


def keys_of(grid):
    return {f"node-{node}" for node in grid.network.node_ids}


def record_registrations(network):
    """Return a list that collects all messages without a model."""
    registrations = []

    def record(message):
        if not message.content.array_records:
            registrations.append(message)

    network.on_request = record
    return registrations


@pytest.mark.parametrize("inner", [FedAvg, OwnLoop])
def test_first_message_is_a_training_request(inner, deployed, monkeypatch):
    grid = deployed(monkeypatch)
    registrations = record_registrations(grid.network)
    strategy = Compressed(inner(), "identity()", registration=False, seed=0)
    result = train(strategy, grid=grid, num_rounds=3)
    assert not registrations
    assert set(strategy.ledger.clients) == keys_of(grid)
    expected = fedavg_by_hand(3, range(NUM_NODES))
    np.testing.assert_allclose(result.arrays["w"].numpy(), expected, rtol=1e-5)


def test_fedbuff_trains_without_registration(deployed, monkeypatch):
    grid = deployed(monkeypatch)
    registrations = record_registrations(grid.network)
    strategy = Compressed(FedBuff(3, 2), registration=False, seed=0)
    train(strategy, grid=grid, num_rounds=3)
    assert not registrations
    assert set(strategy.ledger.clients) == keys_of(grid)


def test_messages_are_coalesced_from_the_start(deployed, monkeypatch):
    monkeypatch.setattr(
        "fl_lowrank.strategies.nodes.coalescing.is_deployed", lambda: True
    )
    base_grid, seen = deployed(monkeypatch), []
    base_grid.network.on_request = lambda m: seen.append(is_coalesced(m.content))
    grid = CompressedGrid(base_grid, registration=False)
    replies = grid.send_and_receive(base_grid.requests("train"))
    assert seen == [True] * NUM_NODES
    assert [list(reply.content["arrays"]) for reply in replies] == [["w"]] * NUM_NODES


@pytest.mark.parametrize("waits", [True, False])
def test_custom_loop_sends_no_registration(waits, deployed, monkeypatch):
    base_grid = deployed(monkeypatch)
    registrations = record_registrations(base_grid.network)
    grid = CompressedGrid(base_grid, registration=False)
    for _ in range(2):
        assert len(list(grid.get_node_ids())) == NUM_NODES
        messages = base_grid.requests("train")
        if waits:
            grid.send_and_receive(messages)
        else:
            grid.pull_messages(grid.push_messages(messages))
    assert not registrations
    assert set(grid.ledger.clients) == keys_of(base_grid)


def test_a_client_that_joins_trains_in_the_next_round(deployed, monkeypatch):
    grid = deployed(monkeypatch, away={2: (0.0, 30.0)})

    def advance_clock(server_round, arrays):
        grid.now = 20.0 * server_round

    strategy = Compressed(FedAvg(fraction_evaluate=0.0), registration=False, seed=0)
    train(strategy, grid=grid, num_rounds=4, evaluate_fn=advance_clock)
    assert [r["num_replies"] for r in strategy.ledger.rounds()] == [2, 2, 3, 3]


def test_aggregated_state_survives_restarts_that_keep_the_node_id(
    tmp_path, deployed, monkeypatch
):
    """Both the server and an authenticated SuperNode restart."""
    models = []
    for name, stops in (("once", [4]), ("twice", [2, 4])):
        grid, path = deployed(monkeypatch, away={2: (50.0, 60.0)}), tmp_path / name
        for num_rounds in stops:
            settings = {"checkpoint": path, "registration": False}
            strategy = Compressed(
                FedAvg(), "topk(fraction=0.2)", "ef21", seed=0, **settings
            )
            resume = path if path.exists() else None
            result = train(strategy, grid=grid, num_rounds=num_rounds, resume=resume)
            grid.now = 100.0
        models.append(result.arrays["w"].numpy())
    np.testing.assert_array_equal(*models)


def test_requirement_for_the_mod_is_logged_once(deployed, monkeypatch, caplog):
    grid = deployed(monkeypatch)
    grid.network = LoopbackGrid(quadratic_app(mods=[]), NUM_NODES)
    with pytest.raises(ProtocolError, match="without a usable"):
        train(Compressed(FedAvg(), registration=False, seed=0), grid=grid, num_rounds=5)
    text = "3 nodes participate without registration; each needs CompressionMod()"
    assert caplog.text.count(text) == 1


def test_simulated_clients_still_register():
    """Their node IDs change in each run, and registration costs them no time."""
    strategy = Compressed(FedAvg(), registration=False, seed=0)
    train(strategy, num_nodes=2)
    assert set(strategy.ledger.clients) == {"partition-0", "partition-1"}


def test_registration_must_be_a_boolean():
    assert not Compressed(FedAvg(), registration="false").registration
    with pytest.raises(SettingError, match=r"registration.*true or false"):
        Compressed(FedAvg(), registration="later")
