"""A new node continues from a client's reference only if it holds that reference."""

import pytest

from fl_lowrank.downlink.client import prove_reference
from fl_lowrank.downlink.proof import Proof
from tests.support.downlink_network import Network, train_model


@pytest.mark.parametrize(
    ("number", "nonce", "expected"),
    [(1, "asked", True), (0, "asked", False), (1, "overheard", False)],
)
def test_a_proof_needs_the_last_reference_and_the_nonce(number, nonce, expected):
    network = Network(replays=False)
    states = []
    for completed in range(2):
        network.send(train_model(completed), completed)
        states.append(network.states["a"])
    proof = Proof("asked", prove_reference(states[number], nonce))
    assert network.server.hand_over(network.server.clients["a"], proof) == expected


@pytest.mark.parametrize("replays", [False, True])
def test_a_node_without_proof_continues_only_with_replays(replays):
    network = Network(replays=replays)
    network.send(train_model(0), 0)
    assert network.server.hand_over(network.server.clients["a"], Proof()) == replays


def test_later_replays_do_not_publish_an_earlier_reference(tmp_path):
    network = Network(replays=False)
    network.send(train_model(0), 0)
    network.server.replays = True
    network.restart(tmp_path / "run.ckpt")
    assert not network.server.hand_over(network.server.clients["a"], Proof())


def test_a_new_node_gets_no_delta_from_before_the_reference_that_it_proves():
    network = Network(replays=False)
    network.send(train_model(0), 0)
    network.send(train_model(1), 1, lose="reply")
    proven = network.messages["a"].reference
    proof = Proof("asked", prove_reference(network.states["a"], "asked"))
    assert network.server.hand_over(network.server.clients["a"], proof)
    network.send(train_model(2), 2)
    assert [delta.before for delta in network.messages["a"].links] == [proven]
