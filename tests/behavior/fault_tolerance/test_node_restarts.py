"""Restarts cost bytes, never rounds: the three statements on fault tolerance."""

import shutil
from copy import copy

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from fl_lowrank.clients import CompressedClient, FileHome
from fl_lowrank.downlink import reference_model
from fl_lowrank.downlink.store import MAX_BYTES_VARIABLE
from fl_lowrank.strategies import Compressed, CompressedGrid, FedBuff
from fl_lowrank.tools.testing import Fault, LoopbackGrid, ScriptedFaults, late
from fl_lowrank.wire.refusals import Refusal, read_refusal
from tests.support import legacy_runs as legacy
from tests.support.fleet import WEIGHTS, Fleet, create_messages, forget_state
from tests.support.small_runs import (
    app_of,
    logged,
    record_of,
    record_requests,
)


class Polling:
    """Hides Flower's loop from a grid, and pulls one reply at a time."""

    def __init__(self, grid):
        self.grid = grid
        self.get_node_ids, self.loop_clock = grid.get_node_ids, grid.loop_clock

    def push_messages(self, messages):
        return self.grid.push_messages(list(map(copy, messages)))

    def pull_messages(self, ids):
        return [reply for id_ in ids for reply in self.grid.pull_messages([id_])]


@pytest.mark.parametrize("front_end", ["strategy", "grid", "polling", "fedbuff"])
def test_a_client_without_state_takes_part_in_every_round(front_end):
    fleet = Fleet(outer_mods=[forget_state])
    initial = record_of(w=WEIGHTS)
    with logged() as lines:
        if front_end in ("grid", "polling"):
            wrapper = CompressedGrid(fleet)
            loop_grid = wrapper if front_end == "grid" else Polling(wrapper)
            FedAvg().start(loop_grid, initial, 4)
        else:
            wrapper = Compressed(
                FedAvg() if front_end == "strategy" else FedBuff(3, 3), seed=0
            )
            wrapper.start(fleet, initial, 4)
    assert fleet.calls == {0: 8, 1: 8, 2: 8}
    assert [row["num_replies"] for row in wrapper.ledger.rounds()] == [3] * 4
    sent = sum(m.array_bytes for m in fleet.messages if m.direction == "down")
    assert wrapper.ledger.bytes_of(direction="down") == sent
    dense = sum(row["bytes_down_dense"] for row in wrapper.ledger.rounds())
    assert dense == 24 * WEIGHTS.nbytes
    assert sum("FL_LOWRANK_MEMORY_DIR" in line for line in lines) == 1


def test_a_legacy_client_without_state_takes_part_in_every_round(tmp_path):
    def create_client():
        shutil.rmtree(tmp_path / "state", ignore_errors=True)
        home = FileHome(tmp_path / "state")
        return CompressedClient(legacy.Quadratic(2), name=2, memory=home)

    strategy = Compressed(legacy.Counting(accept_failures=False), seed=0)
    proxies = [*legacy.wrapped(count=2), legacy.LocalProxy("c2", create_client)]
    _, history = legacy.train(strategy, proxies, 3)
    assert strategy.counts == [(3, 0)] * 3
    assert len(history.losses_distributed) == 3


@pytest.mark.parametrize(
    "fault",
    [Fault(), Fault(request=(0, 0)), Fault(request=(0, 2)), Fault(reply=(0, 1))],
)
def test_the_second_message_has_the_first_request_and_is_served_once(fault):
    fleet = Fleet(2)
    grid = CompressedGrid(fleet)
    node, other = fleet.node_ids
    grid.send_and_receive(create_messages([node], 1))
    fleet.forget(node)
    fleet.faults = ScriptedFaults({(fleet.exchange + 1, 0): fault})
    requests = record_requests(fleet)
    (message,) = create_messages([node], 2)
    expected = fleet.step({"w": message.content["arrays"]["w"].numpy()}, 0)["w"]
    fleet.calls.clear()
    (id_,) = grid.push_messages([message])
    message.content["arrays"]["w"] = record_of(w=0 * WEIGHTS)["w"]
    (reply,) = grid.pull_messages([id_])
    assert reply.metadata.reply_to_message_id == id_
    assert np.allclose(reply.content["arrays"]["w"].numpy(), expected, atol=0.05)
    assert len(requests) >= 2
    assert len(set(requests)) == 1
    grid.send_and_receive(create_messages([other], 3))  # delivers the late copy
    assert fleet.calls[0] == 1


def test_an_update_that_is_not_finite_costs_no_second_message_and_no_reference():
    fleet = Fleet(1)
    grid = CompressedGrid(fleet)
    for round_ in range(1, 6):
        fleet.diverges = round_ in (2, 3, 4)
        (reply,) = grid.send_and_receive(create_messages(fleet.node_ids, round_))
        assert reply.has_error() == fleet.diverges
    assert fleet.calls[0] == len(fleet.broadcasts) == 5
    assert not any(sent.is_uncompressed for sent in fleet.broadcasts)


def test_only_the_start_of_a_reason_names_its_kind():
    assert read_refusal("CompressionMod: reference missing: x") is Refusal.MISSING
    assert read_refusal("CompressionMod: array 'a: reference missing: ' is NaN") is None


def test_a_client_that_decodes_differently_is_retried_at_growing_intervals(monkeypatch):
    apply_link = reference_model._apply_link
    monkeypatch.setattr(
        reference_model,
        "_apply_link",
        lambda *args: {name: x + 1e-3 for name, x in apply_link(*args).items()},
    )
    fleet = Fleet(1)
    grid = CompressedGrid(fleet)
    tried = []
    for round_ in range(1, 19):
        if round_ == 10:
            monkeypatch.undo()
        fleet.broadcasts.clear()
        (reply,) = grid.send_and_receive(create_messages(fleet.node_ids, round_))
        assert not reply.has_error()
        if not fleet.broadcasts[0].is_uncompressed:
            tried.append(round_)
    assert tried == [1, 2, 4, 8, 16, 17, 18]
    assert fleet.calls[0] == 18


@pytest.mark.parametrize("fault", [Fault(reply=late(1)), Fault(reply=())])
@pytest.mark.parametrize("num_starts", [1, 5])
def test_a_synchronous_loop_may_wait_or_poll(fault, num_starts):
    def run(style):
        fleet = Fleet()
        fleet.faults = ScriptedFaults({(3, 0): fault, (5, 1): fault})
        grid = CompressedGrid(fleet, "*: topk(fraction=0.1)", downlink="natural()")
        arrays = record_of(w=WEIGHTS)
        for _ in range(num_starts):
            strategy = FedAvg(fraction_evaluate=0.0)
            arrays = strategy.start(style(grid), arrays, 5 // num_starts).arrays
        rounds = [(row["round"], row["num_replies"]) for row in grid.ledger.rounds()]
        return rounds, fleet.bytes_up + fleet.bytes_down

    (rounds, size), (polled_rounds, polled_size) = run(lambda grid: grid), run(Polling)
    assert rounds == polled_rounds == [(1, 3), (2, 2), (3, 3), (4, 2), (5, 3)]
    assert polled_size == pytest.approx(size, rel=0.01)


def test_a_polling_loop_falls_back_to_the_exact_model():
    def check_model(arrays, client):
        assert np.array_equal(arrays["w"], WEIGHTS)
        return arrays

    grid = CompressedGrid(LoopbackGrid(app_of(check_model), 2))
    FedAvg(fraction_evaluate=0.0).start(Polling(grid), record_of(w=WEIGHTS), 2)
    assert [row["num_replies"] for row in grid.ledger.rounds()] == [0, 2]


@pytest.mark.parametrize("feedback", ["ef", "ef21"])
def test_a_reply_can_be_pulled_after_newer_pushes(feedback):
    fleet = Fleet(1)
    grid = CompressedGrid(fleet, "*: f16()", feedback, downlink=None)

    def exchange(messages):
        return grid.pull_messages(grid.push_messages(messages))

    exchange(create_messages(fleet.node_ids, 1))
    fleet.faults = ScriptedFaults({(fleet.exchange + 1, 0): Fault(reply=late(2))})
    sent = {round_: create_messages(fleet.node_ids, round_) for round_ in (2, 3, 4, 5)}
    replies = {r: exchange(sent[r]) for r in (2, 3, 4)}
    assert not replies[2]
    replies[2] = grid.pull_messages([sent[2][0].metadata.message_id])
    replies[5] = exchange(sent[5])
    for round_, (reply,) in replies.items():
        expected = fleet.step({"w": sent[round_][0].content["arrays"]["w"].numpy()}, 0)
        assert np.allclose(
            reply.content["arrays"]["w"].numpy(), expected["w"], atol=1e-3
        )


def test_an_asynchronous_loop_compresses_again_after_a_lost_reply():
    fleet = Fleet(1)
    grid = CompressedGrid(fleet)
    grid.begin(record_of(w=WEIGHTS))
    fleet.faults = ScriptedFaults({(fleet.exchange + 1, 0): Fault(reply=())})
    requests = record_requests(fleet)
    ids = []
    for round_ in range(1, 5):
        ids += grid.push_messages(create_messages(fleet.node_ids, round_))
        grid.pull_messages(ids)
    assert len(requests) == 3  # all but the second, when the client may have been busy


def test_a_node_that_is_awaited_is_listed_before_it_has_registered():
    fleet = Fleet()
    fleet.faults = ScriptedFaults({(1, 2): Fault(reply=late(5))})
    grid = CompressedGrid(fleet)
    grid.push_messages(create_messages(grid.get_node_ids(), 1))
    assert not grid.has_mod(fleet.node_ids[2])
    assert grid.get_node_ids() == fleet.node_ids


def count_models(grid):
    return grid._run.state.downlink.server.store.ram_bytes / WEIGHTS.nbytes


def visit(fleet, grid, clients, round_):
    """Connect only these clients, and train each on a model of its own."""
    nodes = [fleet.node_ids[client] for client in clients]
    fleet.offline = set(fleet.node_ids) - set(nodes)
    messages = [create_messages([node], round_)[0] for node in nodes]
    for client, message in zip(clients, messages, strict=True):
        message.content["arrays"] = record_of(w=WEIGHTS * (1 + client + round_ / 99))
    grid.send_and_receive(messages)


@pytest.mark.parametrize(("limit", "expected"), [("", 4), (str(2**30), 8)])
def test_departed_clients_keep_as_many_references_as_were_connected(
    limit, expected, monkeypatch
):
    monkeypatch.setenv(MAX_BYTES_VARIABLE, limit)
    fleet = Fleet(8)
    grid = CompressedGrid(fleet)
    for first in range(7):
        visit(fleet, grid, [first, first + 1], first + 1)
    assert count_models(grid) == expected
    assert len(grid._run.state.downlink.server.clients) == expected
    grid.evict("partition-7")
    assert count_models(grid) == expected - 1


def test_an_outage_after_a_resume_evicts_nobody(tmp_path):
    fleet = Fleet(4)
    grid = CompressedGrid(fleet, checkpoint=tmp_path / "run")
    visit(fleet, grid, [0, 1, 2], 1)
    grid.save(record_of(w=WEIGHTS))
    grid = CompressedGrid(fleet, resume=tmp_path / "run")
    visit(fleet, grid, [3], 2)
    assert count_models(grid) == 4


def test_failures_of_the_reference_folder_are_logged_once(tmp_path):
    path = tmp_path / "run"
    (tmp_path / "run.references").write_text("a file, not a folder")
    fleet = Fleet()
    with logged() as lines:
        Compressed(FedAvg(), checkpoint=path, seed=0).start(
            fleet, record_of(w=WEIGHTS), 2
        )
        Compressed(FedAvg(), resume=path, seed=0).start(fleet, record_of(w=WEIGHTS), 3)
    for verb in "write", "read":
        assert sum(f"cannot {verb} the clients' references" in x for x in lines) == 1
    assert fleet.calls == {0: 6, 1: 6, 2: 6}
