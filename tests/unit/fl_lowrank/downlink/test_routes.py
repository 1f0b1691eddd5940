"""Which links a client is sent, and what the references cost the server."""

import random
import shutil

import pytest
import torch

from fl_lowrank.defaults import DEFAULT_DOWNLINK
from fl_lowrank.downlink.store import MAX_BYTES_VARIABLE
from fl_lowrank.wire.refusals import Refusal
from tests.support.downlink_network import Network, measure_nmse, normal, train_model

MODEL_BYTES = train_model(0)["w"].nbytes
CLIENTS = [str(i) for i in range(60)]


def count_encodings(network, clients):
    messages = map(network.messages.get, clients)
    return len({(message.reference, message.rest) for message in messages})


def starts_from_zeros(message):
    return message.links[0].before == 0


@pytest.mark.parametrize(("cohort", "most"), [(60, 1), (57, 2), (20, 3)])
def test_large_cohorts_share_their_encodings(cohort, most):
    network = Network(num_nodes=60)
    for number in range(7):
        clients = random.Random(number).sample(CLIENTS, cohort)
        network.send(train_model(number), number, clients[:1], trains=not number)
        network.send(train_model(number), number, clients)
        assert count_encodings(network, clients) <= most
    assert network.server.store.ram_bytes <= 4 * MODEL_BYTES


def test_each_of_many_clients_continues_from_its_own_reference():
    network = Network(num_nodes=20, replays=False)
    for i, client in enumerate(CLIENTS[:20]):
        network.get(train_model(i), 0, client)
    network.send(train_model(20), 1, CLIENTS[:20])
    assert count_encodings(network, CLIENTS[:20]) == 20
    assert not any(map(starts_from_zeros, network.messages.values()))


@pytest.mark.parametrize(("spec", "count"), [(DEFAULT_DOWNLINK, 1), ("topk(k=99)", 4)])
def test_a_gap_takes_one_link_with_a_step_and_a_replay_without(spec, count):
    network = Network(spec, 10 if count == 1 else 3)
    for number, clients in enumerate(["abc", "ab", "ab", "ab", "abc"]):
        network.send(train_model(number), number, clients)
    assert len(network.messages["c"].links) == count


def test_a_replay_never_passes_through_a_personal_model():
    network = Network("topk(k=99)", 3, replays=False)
    network.send(train_model(0), 0, "ab")
    network.get(train_model(1), 1, "a")
    (personal,) = network.messages["a"].links
    network.send(train_model(2), 2, "abc")
    assert all(personal not in network.messages[client].links for client in "bc")


def test_an_array_that_references_share_is_stored_once():
    network = Network(num_nodes=4)
    for i, client in enumerate("abcd"):
        network.get(
            train_model(i) | {"backbone": normal(80, 60, seed=9)},
            0,
            client,
            lose="reply",
        )
    assert network.server.store.ram_bytes == 5 * MODEL_BYTES


@pytest.mark.parametrize("limit", ["setting", "disk"])
def test_a_lack_of_space_costs_only_first_messages(limit, monkeypatch):
    monkeypatch.setattr("fl_lowrank.downlink.store._MAX_RAM_BYTES", 0)
    if limit == "setting":
        monkeypatch.setenv(MAX_BYTES_VARIABLE, str(3 * MODEL_BYTES))
    else:
        monkeypatch.setattr("fl_lowrank.model.lazy.write_block", lambda data: None)
    network = Network(num_nodes=5)
    store = network.server.store
    for number in range(4):
        for i, client in enumerate("abcde"):
            model = train_model(number, seed=10 * i)
            found = network.get(model, number, client)
            assert measure_nmse(found["w"], model["w"]) <= 5e-4
            assert network.count_bytes(client) < MODEL_BYTES / 3
            assert (store.ram_bytes, store.disk_bytes <= 3 * MODEL_BYTES) == (0, True)
    count = sum(map(starts_from_zeros, network.messages.values()))
    assert count == 5 if limit == "disk" else 2 <= count < 5


def truncate_files(folder):
    for path in folder.iterdir():
        path.write_bytes(path.read_bytes()[:-1])


@pytest.mark.parametrize("damage", [shutil.rmtree, truncate_files])
def test_a_resume_without_references_costs_first_messages(damage, tmp_path):
    network = Network(num_nodes=2)
    for number in range(2):
        network.send(train_model(number), number, "ab")
    network.restart(tmp_path / "run", damage)
    for number in 1, 2:
        network.send(train_model(number), number, "ab")
        assert starts_from_zeros(network.messages["a"]) == (number == 1)


@pytest.mark.parametrize("seed", range(7))
@pytest.mark.parametrize("replays", [True, False])
def test_any_history_keeps_both_ends_equal_and_resumes_exactly(seed, replays, tmp_path):
    """No message is rejected, whatever is lost, and whichever models are sent."""
    draw = random.Random(seed)
    spec = draw.choice([DEFAULT_DOWNLINK, "topk(fraction=0.05)", "powersgd(rank=1)"])
    num_nodes = draw.choice([4, 9])
    steady, resumed = (Network(spec, num_nodes, replays=replays) for _ in range(2))
    for i in range(24):
        model = train_model(i // 2, seed=draw.choice([0, 0, 0, 0, 0, 9]))
        model["count"] = torch.tensor(draw.choice([0, 0, 0, 1]))
        if draw.random() < 0.15:
            model["extra"] = normal(30, 20)
        clients = draw.sample("abcd", draw.randint(1, 4))
        lose = draw.choice(["", "", "", "request", "reply"])
        for network in steady, resumed:
            if i % 7 == 6:  # a client restarts without its state
                network.states.pop(clients[0], None)
                network.server.record_refusal(clients[0], Refusal.MISSING)
            for found in network.send(model, i // 2, clients, lose=lose).values():
                assert found.keys() == model.keys()
                assert found["count"] == model["count"]
                assert measure_nmse(found["w"], model["w"]) < 0.015
        assert steady.messages == resumed.messages
        resumed.restart(tmp_path / "run")


def test_a_new_client_does_not_replay_an_unanswered_personal_model():
    network = Network("topk(k=9)", 2, replays=False)
    network.send(train_model(0), 0, "ab")
    network.get(train_model(1), 1, "a", lose="reply")
    (personal,) = network.messages["a"].links
    network.send(train_model(2), 2, "ba", lose="reply")
    network.send(train_model(3), 3, "abc")
    assert personal not in network.messages["c"].links
