"""The next message starts from a reference that the client is sure to hold."""

from __future__ import annotations

from fl_lowrank.downlink.reference_model import ZERO_MODEL
from fl_lowrank.wire.refusals import Refusal
from tests.support.downlink_network import Network, train_model


def list_bases(network: Network) -> list[int]:
    """Return the fingerprints from which the deltas of the last message start."""
    return [delta.before for delta in network.messages["a"].links]


def test_a_reply_to_another_message_confirms_no_reference():
    network = Network(replays=False)
    network.send(train_model(0), 0)
    held = network.messages["a"].reference
    network.send(train_model(1), 1, lose="request")
    network.server.withdraw_message("a")
    network.server.record_reply("a")
    network.send(train_model(2), 2)
    assert list_bases(network)[0] == held


def test_a_client_that_lacks_its_reference_starts_from_zeros():
    network = Network(replays=False)
    network.send(train_model(0), 0)
    network.states.clear()
    network.server.record_refusal("a", Refusal.MISSING)
    network.send(train_model(1), 1)
    assert list_bases(network) == [ZERO_MODEL]


def test_unconfirmed_deltas_are_kept_and_repeated():
    network = Network(replays=False)
    references = []
    for number, lose in enumerate(["", "request", "request", ""]):
        network.send(train_model(number), number, lose=lose)
        references.append(network.messages["a"].reference)
        network.server.free_references()
    assert list_bases(network) == references[:3]
