"""Each client's request follows its own message, and not the round's first."""

from flwr.app import ConfigRecord, Message, RecordDict

from fl_lowrank.strategies import CompressedGrid
from tests.support.fleet import WEIGHTS, Fleet
from tests.support.small_runs import record_of, record_requests


def send_rates(*rates):
    """Return the requests of a round in which each client has its own rate."""
    fleet, arrays = Fleet(len(rates)), record_of(w=WEIGHTS)
    requests = record_requests(fleet)
    contents = [
        RecordDict({"arrays": arrays, "config": ConfigRecord({"lr": rate})})
        for rate in rates
    ]
    pairs = zip(contents, fleet.node_ids, strict=True)
    messages = [Message(content, node, "train") for content, node in pairs]
    CompressedGrid(fleet).send_and_receive(messages)
    return requests


def test_each_client_gets_its_own_learning_rate_and_seed():
    requests = send_rates(0.3, 0.003, 0.03)
    assert [request.learning_rate for request in requests] == [0.3, 0.003, 0.03]
    assert len({request.seed for request in requests}) == 3


def test_a_learning_rate_may_be_text():
    requests = send_rates("0.1", "3e-3", "cosine")
    assert [request.learning_rate for request in requests] == [0.1, 0.003, 1.0]


def test_a_client_whose_rate_is_zero_skips_its_step():
    assert [request.zero_step for request in send_rates(0.0, 0.0)] == [True, True]
    found = [(x.zero_step, x.learning_rate) for x in send_rates(0.0, 0.3)]
    assert found == [(True, 1.0), (False, 0.3)]
