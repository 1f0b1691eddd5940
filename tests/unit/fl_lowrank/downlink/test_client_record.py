"""The next message starts from a reference that the client is sure to hold."""

import pytest

from fl_lowrank.downlink.client_record import (
    ANY_FORM,
    ClientRecord,
    StateBackoff,
    load_form,
    save_form,
)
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


def send(record: ClientRecord, *, is_whole: bool = False) -> None:
    """Record a message with a new reference."""
    record.sent += 1
    record.sent_form = 7
    record.is_awaited, record.is_whole = True, is_whole


def exchange(record: ClientRecord, count: int = 1, *, is_whole: bool = False) -> None:
    """Record messages that the client answers."""
    for _ in range(count):
        send(record, is_whole=is_whole)
        record.record_reply()


def refuse(record: ClientRecord, refusal: Refusal) -> None:
    """Record a message that the client refuses."""
    send(record)
    record.record_refusal(refusal)


def lose_reference(record: ClientRecord) -> None:
    """Record a first message, and a delta that does not find its reference."""
    exchange(record)
    refuse(record, Refusal.MISSING)


def test_the_pause_doubles_with_each_miss_after_the_first():
    backoff, pauses = StateBackoff(), []
    for _ in range(5):
        backoff.record_miss()
        backoff.record_message()  # the refused request is sent again
        pauses.append(backoff.pause)
    assert pauses == [0, 1, 2, 4, 8]


@pytest.mark.parametrize("uses_reference", [False, True])
def test_only_misses_in_a_row_cause_a_pause(uses_reference):
    record = ClientRecord()
    lose_reference(record)
    if uses_reference:
        exchange(record)
    lose_reference(record)
    assert record.losses == 2
    for backoff in record.backoff, record.guess_backoff:
        assert (backoff.pause == 0) == uses_reference


def test_uncompressed_messages_double_with_each_failure_to_decode():
    record, pauses = ClientRecord(), []
    for _ in range(4):
        refuse(record, Refusal.DIFFERENT)
        pauses.append(record.pause)
    assert pauses == [1, 2, 4, 8]


@pytest.mark.parametrize("has_failed_to_decode", [False, True])
def test_a_second_message_is_uncompressed_if_decoding_may_fail(has_failed_to_decode):
    """There is no third message."""
    record = ClientRecord(refusals=int(has_failed_to_decode))
    lose_reference(record)
    assert record.pause == int(has_failed_to_decode)


def test_refusals_are_forgotten_after_four_compressed_messages_in_a_row():
    record = ClientRecord()
    exchange(record, 3)
    lose_reference(record)
    refuse(record, Refusal.UNREADABLE)
    exchange(record, 10, is_whole=True)
    exchange(record, 3)
    assert (record.refusals, record.losses) == (1, 1)
    exchange(record)
    assert (record.refusals, record.losses) == (0, 0)


@pytest.mark.parametrize(
    "end_wait",
    [
        pytest.param(ClientRecord.record_proof, id="proof"),
        pytest.param(
            lambda record: record.record_refusal(Refusal.MISSING), id="refusal"
        ),
    ],
)
def test_no_reply_confirms_a_message_after_a_refusal_or_a_new_node(end_wait):
    record = ClientRecord()
    send(record)
    end_wait(record)
    record.record_reply()
    assert not record.knows_form(7)


def test_a_new_node_inherits_the_reference_but_no_layout_and_no_pause():
    record = ClientRecord()
    for _ in range(2):
        lose_reference(record)
    exchange(record)
    send(record)
    record.record_proof()
    assert record.held == record.sent
    assert not record.knows_form(7)
    assert record.backoff == record.guess_backoff == StateBackoff()


@pytest.mark.parametrize(
    "obstacle",
    [
        pytest.param({"is_awaited": False}, id="answered"),
        pytest.param({"pause": 1}, id="fails to decode"),
        pytest.param({"backoff": StateBackoff(misses=2)}, id="keeps no state"),
        pytest.param({"guess_backoff": StateBackoff(pause=1)}, id="wrong guesses"),
    ],
)
def test_a_guess_needs_an_unanswered_message_and_no_pause(obstacle):
    assert ClientRecord(is_awaited=True).can_guess()
    assert not ClientRecord(**{"is_awaited": True} | obstacle).can_guess()


def test_an_early_reply_of_a_late_client_is_another_guess():
    record = ClientRecord()
    send(record)
    record.record_guess()
    send(record)
    record.assume_reply()
    assert (record.held, record.successes) == (record.sent, 0)
    refuse(record, Refusal.MISSING)
    assert record.losses == 0


@pytest.mark.parametrize(("form", "stored"), [(None, 0), (ANY_FORM, None), (1, 1)])
def test_checkpoints_store_forms_as_earlier_releases_did(form, stored):
    assert save_form(form) == stored
    assert load_form(stored) == form
