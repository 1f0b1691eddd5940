"""A slow upload does not delay other replies on Flower's deployment grid."""

from collections import Counter
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, RecordDict
from flwr.proto.message_pb2 import PullObjectResponse
from flwr.supercore.inflatable.inflatable_object import (
    get_all_nested_objects,
    get_object_tree,
)

from fl_lowrank.flower.internals import (
    HTTP_GRID_MODULE,
    ErrorCode,
    NodeInfo,
    Run,
    message_to_proto,
)
from fl_lowrank.strategies.nodes import nonblocking_grid as module
from fl_lowrank.strategies.nodes.forwarding import ForwardingGrid
from fl_lowrank.strategies.nodes.nonblocking_grid import with_nonblocking_pull
from fl_lowrank.strategies.nodes.reply_watch import ReplyWatch
from fl_lowrank.tools.testing.transport import become_server, set_metadata
from tests.support.clock import NEARLY_STOPPED, Clock
from tests.support.missing_names import expect_one_warning, renamed_in_source
from tests.support.small_runs import logged

# Older Flower releases have a different deployment grid, which is not wrapped.
HttpGrid = pytest.importorskip(HTTP_GRID_MODULE).HttpGrid
runtime = pytest.importorskip("flwr.proto.runtime_pb2")


class SuperLink:
    """A fake SuperLink whose replies can be partially uploaded."""

    def __init__(self) -> None:
        self.replies: dict[str, Message] = {}  # replies whose upload has started
        self.parts: dict[str, bytes] = {}
        self.pending_parts: set[str] = set()
        self.lost: set[str] = set()
        self.pulled: Counter[str] = Counter()
        self.confirmed: list[str] = []
        self._returned: set[str] = set()

    def start_upload(
        self, request: str, value: float, *, complete: bool = True
    ) -> list[str]:
        """Upload a reply or only its first part; return the other parts' IDs."""
        content = RecordDict({"arrays": ArrayRecord([np.full(9, value)])})
        reply = Message(content, 1, "train")
        set_metadata(reply, reply_to_message_id=request)
        set_metadata(reply, message_id=reply.object_id)
        parts = {i: part.deflate() for i, part in get_all_nested_objects(reply).items()}
        self.parts |= parts
        self.replies[request] = reply
        _, *others = parts
        self.pending_parts |= set() if complete else set(others)
        return others

    def PullMessages(self, request: Any) -> Any:
        newer = hasattr(request, "reply_to_message_ids")  # from 1.43 on
        ids = {*(request.reply_to_message_ids.vals if newer else request.message_ids)}
        assert not ids & self._returned, "Flower has forgotten these, and would say so"
        found = [self.replies.pop(i) for i in sorted(ids & self.replies.keys())]
        self._returned |= {reply.metadata.reply_to_message_id for reply in found}
        return runtime.PullAppMessagesResponse(
            messages_list=[message_to_proto(reply) for reply in found],
            message_object_trees=[get_object_tree(reply) for reply in found],
        )

    def PullObject(self, request: Any) -> PullObjectResponse:
        part = request.object_id
        if part in self.lost:
            return PullObjectResponse(object_found=False)
        if part in self.pending_parts:
            return PullObjectResponse(object_found=True, object_available=False)
        self.pulled[part] += 1
        return PullObjectResponse(
            object_found=True, object_available=True, object_content=self.parts[part]
        )

    def ConfirmMessageReceived(self, request: Any) -> None:
        self.confirmed.append(request.message_object_id)


@pytest.fixture
def link(monkeypatch: pytest.MonkeyPatch) -> SuperLink:
    monkeypatch.setattr(module, "_SMALL_REPLY_SECONDS", 0.0)
    become_server(1)
    return SuperLink()


def connect(link: SuperLink) -> Any:
    grid = HttpGrid(token="a token")
    grid._client = link
    grid.set_run(Run.create_empty(1))
    return with_nonblocking_pull(grid)


def values(replies: list[Message]) -> list[float]:
    return sorted(r.content["arrays"].to_numpy_ndarrays()[0][0] for r in replies)


def test_a_slow_upload_does_not_delay_other_replies(link: SuperLink) -> None:
    grid, ids = connect(link), ["slow", "fast", "later"]
    link.start_upload("slow", 1.0, complete=False)
    link.start_upload("fast", 2.0)
    assert values(grid.pull_messages(ids)) == [2.0]
    link.start_upload("later", 3.0)
    assert values(grid.pull_messages(["slow", "later"])) == [3.0]
    assert grid.pull_messages(["slow"]) == []
    link.pending_parts.clear()
    assert grid.pull_messages([]) == []  # a poll from another loop
    assert values(grid.pull_messages(["slow"])) == [1.0]
    assert len(link.confirmed) == 3
    assert {*link.pulled.values()} == {1}  # no part is downloaded twice


@pytest.mark.parametrize(
    ("event", "end", "code"),
    [
        ("resumes", 100.0, None),
        ("is aborted", 180.0, ErrorCode.MESSAGE_UNAVAILABLE),
        ("times out", 300.0, ErrorCode.MESSAGE_UNAVAILABLE),
        ("never begins", 70.0, ErrorCode.NODE_UNAVAILABLE),
        ("restarts", 110.0, ErrorCode.NODE_UNAVAILABLE),
    ],
)
def test_an_offline_node_is_awaited_while_its_upload_can_resume(
    event, end, code, link: SuperLink, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The SuperLink stops listing the node after 60 s."""
    clock = Clock(monkeypatch, NEARLY_STOPPED)
    request = Message(RecordDict(), 7, "train", ttl=300.0)
    set_metadata(request, message_id="slow")
    parts = []
    if event != "never begins":
        parts = link.start_upload("slow", 1.0, complete=False)
    nodes = [NodeInfo(node_id=7, last_activated_at="at first")]
    link.GetNodes = lambda _: SimpleNamespace(nodes=nodes)
    grid = ForwardingGrid(connect(link))
    grid.push_messages = lambda messages: ["slow"]
    watch = ReplyWatch(grid)
    watch.push([request])
    for now in range(0, 400, 10):
        if now == 60:
            nodes.clear()
        if (event, now) == ("resumes", 100):
            link.pending_parts.clear()
        if (event, now) == ("restarts", 100):
            nodes.append(NodeInfo(node_id=7, last_activated_at="again"))
        if (event, now) == ("is aborted", 180):
            link.lost.update(parts)
        if replies := watch.pull(["slow"]):
            break
        clock.advance(10.0)
    (reply,) = replies
    assert (now, reply.error.code if reply.has_error() else None) == (end, code)


def test_a_prefetched_reply_is_returned_once(link: SuperLink) -> None:
    grid = connect(link)
    for value, request in enumerate(["first", "second", "given up"]):
        link.start_upload(request, value)
    grid.prefetch_replies(["first", "second", "given up"])
    grid.give_up(["given up"])
    assert values(grid.pull_messages(["second", "second"])) == [1.0]
    link.PullMessages = lambda _: runtime.PullAppMessagesResponse()
    assert values(grid.pull_messages(["first", "second", "given up"])) == [0.0]
    assert grid.pull_messages(["first"]) == []


def test_a_small_reply_is_returned_by_the_same_poll(
    link: SuperLink, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_SMALL_REPLY_SECONDS", 60.0)
    monkeypatch.setattr(
        module.time, "sleep", lambda seconds: link.pending_parts.clear()
    )
    link.start_upload("small", 1.0, complete=False)
    assert values(connect(link).pull_messages(["small"])) == [1.0]


def test_aborted_upload_becomes_an_error_reply(link: SuperLink) -> None:
    grid = connect(link)
    others = link.start_upload("dead", 1.0, complete=False)
    assert grid.pull_messages(["dead"]) == []
    link.lost |= {*others}  # some minutes later
    with logged() as lines:
        (error,) = grid.pull_messages(["dead"])
    assert not lines
    assert not grid._arriving
    assert error.error.code == ErrorCode.MESSAGE_UNAVAILABLE
    assert error.metadata.reply_to_message_id == "dead"


def test_download_errors_propagate_to_the_caller(link: SuperLink) -> None:
    grid = connect(link)
    link.start_upload("reply", 1.0)
    link.parts.clear()
    with pytest.raises(KeyError):
        grid.pull_messages(["reply"])


def test_abandoned_reply_is_released(link: SuperLink) -> None:
    grid = connect(link)
    link.start_upload("slow", 1.0, complete=False)
    grid.pull_messages(["slow"])
    grid.give_up(["slow", "another"])
    assert not grid._arriving


@pytest.mark.parametrize(
    "name",
    [
        *("_client", "_runtime_client", "PullMessages", "PullObject"),
        *("messages_list", "message_object_trees"),
    ],
)
def test_no_reply_is_discarded_if_flower_renames(name: str, link: SuperLink) -> None:
    """Flower confirms each reply that it downloads, so the reply must be returned."""
    new = f"{name}_renamed"

    def pull_messages(request: Any) -> Any:
        response = link.PullMessages(request)
        fields = {"messages_list", "message_object_trees"}
        if name not in fields:
            return response
        values = {new if f == name else f: getattr(response, f) for f in fields}
        return SimpleNamespace(**values)

    calls = {
        "PullMessages": pull_messages,
        "PullObject": link.PullObject,
        "ConfirmMessageReceived": link.ConfirmMessageReceived,
    }
    client = SimpleNamespace(**{new if k == name else k: f for k, f in calls.items()})
    flower = renamed_in_source(HTTP_GRID_MODULE, name, new).HttpGrid(token="a token")
    setattr(flower, new if name == "_client" else "_client", client)
    flower.set_run(Run.create_empty(1))
    grid = with_nonblocking_pull(flower)
    assert grid is not flower
    with expect_one_warning(name):
        for value in (1.0, 2.0):
            link.start_upload(f"request {value}", value)
            assert values(grid.pull_messages([f"request {value}"])) == [value]
    assert len(link.confirmed) == 2
