"""A pull without IDs returns the replies to the app's messages, and no others."""

import pytest
from flwr.app import ConfigRecord, Message, RecordDict

from fl_lowrank.limits import UPLOAD_KEY
from fl_lowrank.strategies import CompressedGrid
from fl_lowrank.tools.testing import Fault, LoopbackGrid, ScriptedFaults, late
from tests.support.limited_fleet import Fleet, draw_model, to_record


class SlowGrid(LoopbackGrid):
    """Only a pull without IDs finds the replies that have just arrived."""

    is_slow = False

    def pull_messages(self, *ids):
        return [] if ids and self.is_slow else super().pull_messages(*ids)


def push_models(grid, model, round_):
    content = {"arrays": model, "config": ConfigRecord({"server-round": round_})}
    nodes = grid.get_node_ids()
    return grid.push_messages([Message(RecordDict(content), n, "train") for n in nodes])


def list_answered(replies):
    return sorted(reply.metadata.reply_to_message_id for reply in replies)


@pytest.mark.parametrize(
    ("config", "counts"),
    [
        pytest.param({}, [2, 2, 3, 3, 3], id="registration"),
        pytest.param({UPLOAD_KEY: 1000}, [2, 2, 3, 2, 2], id="notice"),
    ],
)
def test_a_new_node_trains_and_the_app_gets_none_of_our_replies(config, counts):
    fleet = Fleet(config, model=draw_model(0, 300))
    nodes = SlowGrid(fleet.build_app(), 3, node_configs=fleet.configs)
    nodes.offline = {nodes.node_ids[2]}
    grid, found = CompressedGrid(nodes), []
    for round_ in range(1, 6):
        nodes.is_slow = round_ in (2, 4)
        ids = push_models(grid, to_record(fleet.model), round_)
        assert list_answered(grid.pull_messages()) == sorted(ids)
        found.append(len(ids))
        nodes.offline = set()
    assert found == counts


def test_a_late_reply_to_the_app_still_arrives():
    fleet = Fleet({})
    app = fleet.build_app()
    app.query()(lambda message, context: Message(message.content, reply_to=message))
    nodes = fleet.connect(app)
    grid = CompressedGrid(nodes)
    grid.pull_messages(push_models(grid, to_record(fleet.model), 1))
    nodes.faults = ScriptedFaults({(nodes.exchange + 1, 0): Fault(reply=late(1))})
    content = RecordDict({"question": ConfigRecord({"number": 7})})
    query = Message(content, nodes.node_ids[0], "query")
    assert not grid.send_and_receive([query], timeout=1.0)

    ids = push_models(grid, to_record(fleet.model), 2)
    replies = grid.pull_messages()
    assert list_answered(replies) == sorted([*ids, query.metadata.message_id])
    (answer,) = (r for r in replies if r.metadata.message_type == "query")
    assert answer.content["question"]["number"] == 7
