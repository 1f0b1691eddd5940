"""Which numbers of a reply count as its metrics."""

from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict

from fl_lowrank.compare.record import Call
from fl_lowrank.compare.running.recorder import read_reply
from fl_lowrank.wire.requests import OMITTED_KEY
from tests.support.mod_requests import message


def read(records: dict[str, ConfigRecord | MetricRecord]) -> Call:
    call = Call(1, 0, "train")
    read_reply(Message(RecordDict(records), reply_to=message(None)), call)
    return call


def test_numbers_in_any_config_record_of_the_app_are_metrics() -> None:
    own = ConfigRecord({"num_examples": 10, "loss": 0.5, "site": "a", "done": True})
    call = read({"results": own})
    assert (call.metrics, call.weight) == ({"train loss": 0.5}, 10)


def test_a_metric_record_takes_precedence() -> None:
    call = read({"a": MetricRecord({"loss": 0.5}), "b": ConfigRecord({"loss": 2.0})})
    assert call.metrics == {"train loss": 0.5}


def test_records_of_the_protocols_hold_no_metrics() -> None:
    call = read(
        {
            OMITTED_KEY: ConfigRecord({OMITTED_KEY: 400}),
            "fitres.status": ConfigRecord({"code": 0, "message": "Success"}),
            "fitres.metrics": ConfigRecord({"loss": 0.5}),
        }
    )
    assert call.metrics == {"train loss": 0.5}
